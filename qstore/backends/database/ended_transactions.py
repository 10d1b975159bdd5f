"""Refuses the commit of a caller's transaction that the database has ended during an operation of qstore.

The caller can catch the operation's error. Its commit would then succeed without the earlier changes: MySQL and SQLite
run later statements in a new transaction, and PostgreSQL answers the commit with a rollback.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, RootTransaction, event

from qstore.backends.database.errors import display_name, in_one_line
from qstore.errors import StoreBusy

ROLLED_BACK = (
    "The database has rolled back your whole transaction, with everything that was done in it. Roll back, and repeat"
    " the transaction: its commit would fail."
)
"""A note for the error of the operation."""


class _End(NamedTuple):
    cause: str
    """Only the text of the error. Its traceback would keep the transaction alive."""
    has_recovered: Callable[[Connection], bool]


_ends: WeakKeyDictionary[RootTransaction, _End] = WeakKeyDictionary()


def refuse_commit(
    connection: Connection, error: BaseException, *, unless: Callable[[Connection], bool] = lambda _: False
) -> None:
    """Let the commit of the connection's current transaction raise StoreBusy. `unless` is called at the commit."""
    root = connection.get_transaction()
    if root is None or connection.invalidated:  # SQLAlchemy itself refuses to commit on a lost connection
        return
    _ends[root] = _End(in_one_line(error), unless)
    expect_refusal(connection)


def expect_refusal(connection: Connection) -> None:
    """Add the commit listener of `refuse_commit`. Call this early if another commit listener uses a store."""
    event.listen(connection, "commit", _refuse_if_ended)  # SQLAlchemy adds the same function only once


def has_ended(connection: Connection) -> bool:
    """Whether the commit would be refused. The driver cannot tell, because it can have begun another transaction."""
    return _end_of(connection) is not None


def _end_of(connection: Connection) -> _End | None:
    root = connection.get_transaction()
    end = None if root is None else _ends.get(root)
    if end is None or connection.invalidated or end.has_recovered(connection):
        return None
    return end


def _refuse_if_ended(connection: Connection) -> None:
    end = _end_of(connection)
    if end is None:
        return
    # After a failed commit, SQLAlchemy's rollback does not reach the driver. An invalidation would end the transaction
    # too, but the connection would lose its settings and its locks.
    with suppress(connection.dialect.loaded_dbapi.Error):
        connection.connection.rollback()
    raise StoreBusy(
        f"{display_name(connection.engine)}: cannot commit, because the database has ended this transaction during an"
        " earlier operation of qstore. Nothing was committed: roll back and repeat the whole transaction. The operation"
        f" failed with: {end.cause}"
    )
