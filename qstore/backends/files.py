"""Finds out which store a SQLite file contains, and in which state, without changing the file."""

import os

from sqlalchemy import Connection, Engine

from qstore.backends.database.errors import opened_path, translating_errors
from qstore.backends.database.inspection import StoreState, inspect_activity, inspect_store
from qstore.backends.postgresql.engine import connected
from qstore.backends.sqlite.probe import on_turso, probe
from qstore.backends.turso.engine import probe_shared
from qstore.common.validation import check_text
from qstore.errors import FormatError
from qstore.formats import FORMATS
from qstore.formats.naming import NATIVE, Naming


def inspect_file(path: str, naming: Naming, store: str, *, turso: bool = False) -> StoreState | None:
    """Return the state of a store's tables in a SQLite file, without changing it. None if there is no file.

    FormatError as in `inspect_store`, or if the file is not a database. `turso`: the file may be open in turso.
    """
    return (probe_shared if turso else probe)(
        path, lambda connection: inspect_store(connection, naming, store, target=path)
    )


def marker_of(engine: Engine, naming: Naming, store: str) -> str | None:
    """Return the marker of a store's format, in a file or on a server. None if the store does not exist."""
    if (path := opened_path(engine)) is not None:  # a connection would change the journal mode of a foreign file
        state = inspect_file(path, naming, store, turso=on_turso(engine.url))
    else:
        with translating_errors(engine), connected(engine) as connection:
            state = inspect_store(connection, naming, store)
    return state.format.marker if state is not None and state.exists else None


def lacks_activity(path: str, *, turso: bool = False) -> bool:
    """Whether the activity store in a queue's file is missing, incomplete or outdated, and can be added."""
    state = (probe_shared if turso else probe)(path, lambda connection: inspect_activity(connection, NATIVE))
    return state is not None and not state.is_up_to_date


def store_in_file(path: str, *, turso: bool = False) -> str | None:
    """Return the store that a native file contains, or else the store that the file is named after, or None.

    FormatError if the file belongs to another application. `turso`: the file may be open in turso.
    """
    check_text("path", path, or_empty=True)
    refusals: list[FormatError] = []

    def find(connection: Connection) -> str | None:
        for store in FORMATS:
            try:
                if inspect_store(connection, NATIVE, store, target=path).exists:
                    return store
            except FormatError as error:
                refusals.append(error)
        return None

    if (found := (probe_shared if turso else probe)(path, find)) is not None:
        return found
    name = os.path.splitext(os.path.basename(path))[0].rpartition(".")[2]  # also NAME.STORE.sqlite
    if refusals and name not in FORMATS:
        raise refusals[0]
    return name if name in FORMATS else None
