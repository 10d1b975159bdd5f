"""Describes the stores in which calls are stored: their names, their tables and their binds."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from qstore.backends.binds import Bind, engine_of, reading
from qstore.backends.database.error_kinds import is_missing_table, note_store_error
from qstore.backends.database.errors import display_name, in_one_line, missing_table_advice, translating_errors
from qstore.calls.rows import Rows, rows_of
from qstore.common.clock import Clock
from qstore.errors import FormatError
from qstore.formats import ALL_FORMATS
from qstore.formats.naming import Naming


class Tables(Protocol):
    """The tables of a store. The attributes are those of `StoreLocation`."""

    @property
    def name(self) -> str:
        """The name of the store or queue."""

    @property
    def store(self) -> str:
        """The kind of store."""

    @property
    def naming(self) -> Naming:
        """The names of the store's tables."""

    @property
    def mount(self) -> Naming:
        """The names of the tables that the stores of its mount share."""


class Location(Tables, Protocol):
    """The tables of a store together with a bind of their database, such as an item of `View.places`."""

    @property
    def bind(self) -> Bind:
        """The engine, connection or session on which the store's statements run."""


@dataclass(frozen=True, slots=True)
class MountedTables:
    """The tables of a mounted store."""

    name: str
    store: str
    naming: Naming
    mount: Naming


@dataclass(frozen=True, slots=True)
class MountedLocation(MountedTables):
    """A mounted store in a database."""

    bind: Bind


def stored_name(queue: Tables) -> str:
    """Return the name under which workers record a queue. A view can show the queue under a longer name."""
    return queue.naming.queue or queue.store


def rows_in(queue: Tables, clock: Clock | None) -> Rows:
    """Return the rows in which a queue keeps its calls."""
    return rows_of(queue.store, queue.naming, queue.mount, stored_name(queue), clock)


@contextmanager
def connected(location: Location, transaction: Bind | None = None) -> Iterator[Connection]:
    """Yield a connection for reading: a new connection of the store's engine, or the connection of a transaction."""
    bind = location.bind if transaction is None else transaction
    engine = engine_of(bind, location.naming)
    try:
        with translating_errors(engine), reading(bind, location.naming) as connection:
            yield connection
    except DBAPIError as error:
        if not is_missing_table(error):
            note_store_error(error, engine)
            raise
        raise FormatError(
            f"tables of {location.name} are missing.{missing_table_advice(error, location.naming.schema)} Run your"
            " migrations, or qstore.migrate.upgrade() with the same naming",
            found=in_one_line(error),
            supported=ALL_FORMATS[location.store].marker,
            target=display_name(engine),
        ) from error
