"""After a committed write on SQLite, a task takes the write lock only when it writes again."""

from collections.abc import Callable

from sqlalchemy import Connection

from qstore.backends.sqlite.host_transaction import before_locking, is_in_transaction, may_have_write_lock
from qstore.backends.tracking import TransactionWrites


class FirstWrite:
    """Lets a new transaction on SQLite read without the write lock, and calls `take_lock` before its first write.

    If the engine has begun a transaction for the reads, that ends first. Any other commit would make the write fail.
    So would a cursor that the caller still iterates. The rows of each read are therefore fetched at once, as by the
    drivers of servers, and a streamed read takes the lock.
    """

    def __init__(self, connection: Connection, take_lock: Callable[[], None]) -> None:
        self._connection = connection
        self._take_lock = take_lock
        self._writes = TransactionWrites(connection)
        if may_have_write_lock(connection):  # the application begins with BEGIN IMMEDIATE
            take_lock()
            return
        before_locking[connection] = self._lock
        self._writes.tracker.before_write = self._lock

    def end(self) -> None:
        """Stop waiting for a write."""
        before_locking.pop(self._connection, None)
        self._writes.tracker.before_write = None

    def _lock(self) -> None:
        self.end()
        if is_in_transaction(self._connection) and not self._writes.exist():
            self._connection.exec_driver_sql("COMMIT")
        self._take_lock()
