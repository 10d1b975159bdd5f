"""Keeps the order of a renamed task's calls, where the name of the task is their group."""

from collections.abc import Sequence

from qstore.calls.dependencies import Dependencies
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores
from qstore.worker.outcomes import Retry

ORDER_PAUSE = 0.5
"""Seconds after which a call of a renamed task checks again whether the earlier calls have ended."""


class OrderAcrossNames:
    """Postpones the calls of one queue while an earlier call waits under another name of their task."""

    def __init__(self, stores: CallStores, queue: str) -> None:
        self._stores = stores
        self._queue = queue
        self._postponed: dict[str | None, tuple[int, list[str]]] = {}
        """For each group, the id of the postponed call, and its groups under the task's other names."""

    def check(self, call: StoredCall, others: list[str]) -> None:
        """Raise Retry if an earlier call waits in `others`, the call's groups under the other names of its task."""
        self._postponed.pop(call.group, None)
        if self._has_earlier_call(call.id, others):
            self._postponed[call.group] = call.id, others
            raise Retry(ORDER_PAUSE, count=False)

    def wake(self) -> bool:
        """Make the postponed calls due whose earlier calls have ended. Returns whether there were any."""
        free = [id for id, others in self._postponed.copy().values() if not self._has_earlier_call(id, others)]
        if not free:
            return False
        made_due = self._stores.queue(self._queue).make_due(free)
        return bool(made_due)

    def _has_earlier_call(self, id: int, groups: Sequence[str]) -> bool:
        return any(Dependencies(self._stores).has_earlier_call(self._queue, group, id) for group in groups)
