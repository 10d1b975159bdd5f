"""After an SQL error, PostgreSQL aborts a transaction until its rollback, or the rollback to a savepoint."""

from sqlalchemy import Connection

from qstore.backends.database.ended_transactions import refuse_commit
from qstore.backends.database.error_kinds import ERRORS


def refuse_commit_if_aborted(connection: Connection, error: BaseException) -> None:
    """After an error of qstore in the caller's transaction, let the commit fail if the transaction is still aborted."""
    refuse_commit(connection, error, unless=_accepts_statements)


def _accepts_statements(connection: Connection) -> bool:
    """Ask the server, because SQLAlchemy has no event for a `ROLLBACK TO` that is written in SQL."""
    try:
        connection.exec_driver_sql("SELECT 1")
    except ERRORS:
        if connection.invalidated:
            raise
        return False
    return True
