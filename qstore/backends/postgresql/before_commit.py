"""Best-effort writes in a caller's transaction on PostgreSQL. They run last, just before the caller's commit.

Earlier, their row locks would make other transactions wait for the caller's work, and could cause deadlocks.
"""

from collections.abc import Callable
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Transaction, event

from qstore.backends.database.error_kinds import ERRORS
from qstore.backends.postgresql.engine import commits_each_statement

CleanUp = Callable[[Connection], object]

_pending: WeakKeyDictionary[Transaction, list[CleanUp]] = WeakKeyDictionary()


def run_before_commit(connection: Connection, write: CleanUp) -> None:
    """Run `write` when the caller commits, or now with AUTOCOMMIT. `write` must hold no reference to the connection."""
    if commits_each_statement(connection):
        _attempt(connection, write)
    elif (transaction := connection.get_transaction()) is not None:
        _pending.setdefault(transaction, []).append(write)
        expect_writes(connection)


def expect_writes(connection: Connection) -> None:
    """Add the commit listener that runs the pending writes. Call this early if another commit listener uses a store."""
    event.listen(connection, "commit", _run_pending)  # SQLAlchemy adds the same function only once


def _run_pending(connection: Connection) -> None:
    transaction = connection.get_transaction()
    if transaction is None or not (writes := _pending.pop(transaction, None)):
        return
    # This fails if an error has ended the transaction.
    if not _attempt(connection, lambda committing: committing.exec_driver_sql("SAVEPOINT qstore_clean_up")):
        return
    if not all(_attempt(connection, write) for write in writes):
        connection.exec_driver_sql("ROLLBACK TO qstore_clean_up")


def _attempt(connection: Connection, write: CleanUp) -> bool:
    """Run a write, and return whether it has succeeded. Its error is raised only if the connection was lost."""
    try:
        write(connection)
    except ERRORS:
        if connection.invalidated:
            raise
        return False
    return True
