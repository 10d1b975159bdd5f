"""A write that waits in the writer queue of a file, and its outcome."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from qstore.backends.database.transaction import StoreContext, Transaction


@dataclass(slots=True, eq=False)
class PendingWrite:
    """An operation, and its result or error."""

    context: StoreContext
    operation: Callable[..., Any]
    args: tuple[Any, ...]
    undo: Callable[..., object] | None
    result: Any = None
    error: BaseException | None = None
    is_abandoned: bool = False
    notify: Callable[[], object] = lambda: None
    """Tells the caller that the write has finished. Calling it twice is harmless."""
    deadline: float = 0.0

    def run(self, transaction: Transaction, cursor: sqlite3.Cursor, *, savepoint: bool) -> None:
        """Run the operation. If it fails, undo it; without a savepoint, undo the whole transaction."""
        self.error = None
        if self.is_abandoned:
            return
        if savepoint:
            cursor.execute("SAVEPOINT queued_write")
        try:
            self.result = self.operation(transaction, *self.args)
        except BaseException as error:  # noqa: BLE001  the caller raises it
            self.error = error
        if self.error or self.is_abandoned:  # the caller has left while it ran
            self.result = None
            if cursor.connection.in_transaction:
                cursor.execute("ROLLBACK TO queued_write" if savepoint else "ROLLBACK")
        if savepoint and cursor.connection.in_transaction:
            cursor.execute("RELEASE queued_write")

    def undo_in(self, transaction: Transaction) -> None:
        """Undo the operation, if it has succeeded."""
        if self.undo and self.result is not None and self.error is None:
            self.undo(transaction, self.result)


def finish_writes(writes: list[PendingWrite], error: BaseException | None = None) -> None:
    """Wake the callers. They must not wait forever, even if there is no memory at the moment.

    `error`: the transaction has failed. It replaces the errors of the writes, which could come from undone changes.
    """
    while True:
        try:
            for write in writes:
                if error is not None:
                    write.error = error
                try:
                    write.notify()
                except RuntimeError:  # the caller's event loop is closed, or the caller is already awake
                    continue
            return
        except MemoryError:
            time.sleep(0.01)
