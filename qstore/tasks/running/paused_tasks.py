"""Parks the calls of paused tasks, in a worker and in `tasks.drain`. `calls/pausing.py` wakes them."""

from collections.abc import Collection
from functools import partial

from qstore.calls.deadlines import until_deadline
from qstore.calls.ending import forget_postponements
from qstore.calls.limits.shared import Starts
from qstore.calls.parking import ParkedCall
from qstore.calls.pausing import PausedCalls, paused_key, row_for
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores
from qstore.tasks.defining.task import Catalog
from qstore.tasks.running.backlog import Backlog, parking_time
from qstore.tasks.steps.interruptions import Park
from qstore.worker.outcomes import Retry
from qstore.worker.runtime import Runtime

LONGEST_POSTPONEMENT = 5.0
"""The most seconds for which `StillWaiting` delays a call. A wake-up can have come while the worker had the message."""

BACKOFF = 0.1
"""Seconds for which a thread leaves the backlog of a paused task to the worker that parks it in batches."""


class StillWaiting(Retry):
    """Postpones a paused call that was delivered before the end of its sleep or wait, and so must keep its row."""


class PausedTasks:
    """Checks the calls of one queue against the pauses. `backlog` is None in `tasks.drain`, which claims nothing."""

    def __init__(self, tasks: Catalog, stores: CallStores, backlog: Backlog | None = None) -> None:
        self._tasks = tasks
        self._stores = stores
        self._backlog = backlog

    def key_among(self, pauses: Collection[str], call: StoredCall) -> str | None:
        """Return the key among `pauses` that pauses the task of a call, under its name or a former name."""
        task = self._tasks.lookup(call.task)
        names = [call.task] if task is None else [task.name, *task.former_names]
        return paused_key(pauses, names)

    def check(self, call: StoredCall, time_left: float) -> None:
        """After `check_ready`, raise Park or StillWaiting if the task of a call is paused.

        This reads the pauses. After `resume`, those of a worker's last poll would park the oldest calls again.
        """
        stores = self._stores
        key = self.key_among(stores.activity.paused(), call)
        if key is None:
            return
        row = _rows_for(stores, [call], key).get(call)
        if row is None:
            left = PausedCalls(stores).own_waits(call.queue, [call.id]).get(call.id, 0)
            raise StillWaiting(min(left, LONGEST_POSTPONEMENT), count=False)
        seconds = until_deadline(parking_time(), time_left)
        raise Park(stores, call, row, seconds, partial(self._park_others, first=call, key=key))

    def give_way(self, runtime: Runtime) -> None:
        """After parking a call, pause if another worker is parking the backlog: single parkings would slow it down."""
        if self._backlog is not None and self._backlog.has_missed_turn:
            runtime.pause(BACKOFF)

    def _park_others(self, stores: CallStores, first: StoredCall, key: str) -> None:
        """After the `first` call, park those of its task that wait for the same limits, or are next in the queue."""
        forget_postponements(stores, [first])
        for limit_queue in self._tasks.limit_queues_of(first):
            PausedCalls(stores).take_from_limit(first.queue, limit_queue.key, first.task, key)
        if self._backlog is not None:
            self._backlog.park(stores, partial(self._has_pause, key), partial(_rows_for, key=key))

    def _has_pause(self, key: str, call: StoredCall) -> bool:
        return self.key_among([key], call) is not None


def _rows_for(stores: CallStores, calls: list[StoredCall], key: str) -> dict[StoredCall, ParkedCall]:
    """Return the rows for paused calls of one queue. This leaves out each call that has a sleep or wait to finish."""
    queue = calls[0].queue
    ids = [call.id for call in calls]
    waiting = PausedCalls(stores).own_waits(queue, ids)
    resuming = Starts(stores).resuming(queue, ids)
    return {call: row_for(call.task, key, resumes=call.id in resuming) for call in calls if call.id not in waiting}
