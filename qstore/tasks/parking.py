"""A call is parked, with a reason, and something wakes it.

A parked call is a delayed message and a row in the activity store, written in one transaction. A call that is woken
looks at its reason again, so waking it too early does no harm. `watch` finds the calls whose reason has gone.

A wake-up changes the row before the message. So it either sees the delayed message, or the row is written
afterwards, and `watch` finds it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

from qstore.calls.limits import Starts
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.steps import Steps
from qstore.repository import in_one_transaction
from qstore.worker.delivery import Join
from qstore.worker.outcomes import Interrupted

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

R = TypeVar("R")


class Stores:
    """The queues of a `Tasks` and the tables of waiting calls, on an engine or in one transaction."""

    def __init__(self, tasks: Tasks, repository_of: Callable[[str], Any], join: Join = lambda it: it) -> None:
        self.tasks, self._repository_of, self._join = tasks, repository_of, join
        self._queues: dict[str, Any] = {}

    @classmethod
    def on(cls, tasks: Tasks, bind: Any) -> Stores:
        """Return the stores on a bind."""
        return cls(tasks, lambda name: tasks.repository(bind, name))

    def joined(self, join: Join) -> Stores:
        """Return the stores in a transaction that the worker has begun."""
        return Stores(self.tasks, self.queue, join)

    def transaction(self, work: Callable[[Stores], R]) -> R:
        """Call a function with the stores in a new transaction. With async stores, await the result."""
        result: R = in_one_transaction(self.queue(self.tasks.all_queues[0]), lambda join: work(self.joined(join)))
        return result

    def queue(self, name: str) -> Any:
        """Return the repository of a queue."""
        if name not in self._queues:
            self._queues[name] = self._join(self._repository_of(name))
        return self._queues[name]

    @cached_property
    def activity(self) -> Any:
        """The activity store."""
        return self._join(self._repository_of(self.tasks.all_queues[0]).activity)

    @property
    def parked(self) -> Parked:
        """The parked calls and the signals."""
        return Parked(self.activity)

    @property
    def starts(self) -> Starts:
        """What the limits count."""
        return Starts(self.activity)

    @property
    def steps(self) -> Steps:
        """The steps of all calls."""
        return Steps(self.activity)

    def wake(self, calls: Iterable[tuple[str, int]]) -> set[str]:
        """Make parked calls due. Returns the queues in which there were some."""
        by_queue: dict[str, list[int]] = {}
        for queue, id in sorted(calls):
            if queue in self.tasks.all_queues:
                by_queue.setdefault(queue, []).append(id)
        woken = {queue: self.parked.wake(queue, ids) for queue, ids in by_queue.items()}
        return {queue for queue, ids in woken.items() if ids and self.queue(queue).make_due(ids)}


class Park(Interrupted):
    """Ends a delivery, and parks its call for at most some seconds. `then` runs in the same transaction."""

    def __init__(
        self,
        stores: Stores,
        call: tuple[str, int],
        reason: ParkedCall,
        seconds: float,
        then: Callable[[Stores], object] | None = None,
    ) -> None:
        super().__init__(f"the call waits for {reason.waits_for}")
        self.delay, self._seconds = seconds, seconds
        self._stores, self._call, self.reason, self._then = stores, call, reason, then

    def write(self, join: Join) -> None:
        """Note the reason, unless the worker had lost the message."""
        stores, (queue, id) = self._stores.joined(join), self._call
        if any(not each.is_in_flight for each in stores.queue(queue).peek([id])):
            stores.parked.park(queue, [id], self.reason, self._seconds)
            if self._then is not None:
                self._then(stores)


def until_deadline(fields: Mapping[str, Any], seconds: float, now: Callable[[], float]) -> float:
    """Shorten the time for which a call is parked, so that a worker meets it when it expires."""
    deadline = fields.get("expires_at")
    return max(0.0, min(seconds, deadline + 0.01 - now())) if isinstance(deadline, (int, float)) else seconds


def in_batches(ids: Sequence[R], size: int) -> list[Sequence[R]]:
    """Split a list."""
    return [ids[start : start + size] for start in range(0, len(ids), size)]
