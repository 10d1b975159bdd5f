"""Tells a task's session that a conditional write on a server has found its condition unmet."""

from collections.abc import Callable
from functools import wraps

from qstore.backends.database.transaction import Transaction


def conditional[*Ts, R](operation: Callable[[Transaction, *Ts], R]) -> Callable[[Transaction, *Ts], R]:
    """Decorate a write whose result is False, None or 0 if it has left the key as it was.

    Its statements count a row all the same, and the task's `close()` would be refused for that.
    """

    @wraps(operation)
    def run(tx: Transaction, *args: *Ts) -> R:
        tracked = None if tx.is_own else tx.tracked
        if tracked is None:
            return operation(tx, *args)
        tracker, connection = tracked
        earlier = tracker.changes(connection)
        result = operation(tx, *args)
        if result is None or result == 0:
            tracker.forget_changes(connection, earlier)
        return result

    return run
