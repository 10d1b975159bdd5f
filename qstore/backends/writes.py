"""Finds out whether the transaction of a connection has written."""

from __future__ import annotations

from sqlalchemy import Connection

from qstore.backends.sqlite.host_transaction import is_in_transaction, total_changes

HAS_WRITTEN = "SELECT pg_current_xact_id_if_assigned() IS NOT NULL"


class Writes:
    """The writes of a transaction that begins now."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._changes = total_changes(connection) if connection.dialect.name == "sqlite" else None

    def assume(self) -> None:
        """Note that the transaction has begun earlier, and can have written."""
        self._changes = None

    def exist(self) -> bool:
        """Whether a commit would change the database. True if that is not known. On PostgreSQL, this is a statement."""
        connection = self._connection
        match connection.dialect.name:
            case "sqlite":
                is_unchanged = self._changes is not None and total_changes(connection) == self._changes
                return not is_unchanged and is_in_transaction(connection)
            case "postgresql":
                return bool(connection.exec_driver_sql(HAS_WRITTEN).scalar())
            case _:
                return True
