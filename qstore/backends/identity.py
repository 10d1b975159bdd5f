"""Lets a statement of qstore reach its tables in a transaction that has changed its role or `search_path`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from sqlalchemy import Connection, Engine, text

from qstore.backends.database.error_kinds import noting_store_errors
from qstore.backends.postgresql.engine import connected

READ = "SELECT current_setting('role'), current_setting('search_path')"

SET_LOCAL = text("SELECT set_config('role', :role, true), set_config('search_path', :search_path, true)")


class Identity(NamedTuple):
    """The settings that decide which tables a statement finds, and whether it may use them."""

    role: str
    search_path: str


def identity_of(connection: Connection) -> Identity:
    """Read the current role and `search_path` of a connection."""
    with noting_store_errors(connection.engine):
        return Identity(*connection.exec_driver_sql(READ).one())


def default_identity(engine: Engine) -> Identity:
    """Read the role and `search_path` with which the transactions of an engine begin."""
    with connected(engine) as connection:
        return identity_of(connection)


@contextmanager
def acting_as(
    connection: Connection, wanted: Identity, *, keeps_path: bool = False, found: Identity | None = None
) -> Iterator[bool]:
    """Switch to the role and `search_path` of `wanted` for a block. Yields whether they differ from the current ones.

    Afterwards the earlier settings are restored, so that deferred triggers see them. After an error, the caller has to
    roll back. `keeps_path`: append the wanted `search_path` to the current one. `found`: the current settings.
    """
    if (found := found or identity_of(connection)) == wanted:
        yield False
        return
    if keeps_path:
        wanted = wanted._replace(search_path=", ".join(filter(None, (found.search_path, wanted.search_path))))
    _switch_to(connection, wanted)
    yield True
    _switch_to(connection, found)


def _switch_to(connection: Connection, wanted: Identity) -> None:
    with noting_store_errors(connection.engine):
        connection.execute(SET_LOCAL, wanted._asdict())
