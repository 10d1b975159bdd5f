"""Wakes the parked calls that need not wait any longer, and cleans up after crashes. Each worker of tasks does both.

A *parked* call is a delayed message that waits for a limit, a signal or other calls. To *wake* it is to end its delay.
A *poll* looks for such calls, and also for due *ticks*: the times at which a schedule sends a call. A *sweep* is the
less frequent clean-up.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from sqlalchemy import Engine

from qstore.backends.database.lock_waits import is_lock_timeout
from qstore.calls.dependencies import Dependencies, wake_lost
from qstore.calls.limits.admission import LimitQueue
from qstore.calls.limits.keys import lock_order
from qstore.calls.limits.locks import LimitLocks, despite_locked_limit
from qstore.calls.limits.rules import Backlog
from qstore.calls.limits.shared import Starts
from qstore.calls.parking import BATCH, Parked, PollResult
from qstore.calls.schedules.keys import first_due_keys
from qstore.calls.steps import Steps
from qstore.calls.steps.signals import Signals, deliver_stored
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores, by_queue, in_batches
from qstore.errors import StoreBusy
from qstore.queues.internals import internals
from qstore.tasks.defining.task import Catalog
from qstore.tasks.running.early_polls import EarlyPolls
from qstore.tasks.schedules.at_run_time import DueTicks
from qstore.tasks.schedules.in_code import forget_removed

PAUSE = 0.6
"""Seconds between two polls while the tables of parked calls, steps and limits have rows."""

IDLE_PAUSE = 1.0
"""Seconds between two polls while these tables are empty."""

SHORTEST_PAUSE = 0.01
"""The fewest seconds between two polls."""

SWEEP_INTERVAL = 20.0
"""Seconds between two sweeps."""

FORGET_INTERVAL = 3600.0
"""Seconds between two checks for stored schedules that the code no longer defines."""


class Waker:
    """A periodic function that polls for parked calls and due ticks, with a constant number of statements.

    All queues of a worker share one `Waker`. When the worker starts, the handler of each queue registers its functions
    in `on_woken` and `takes_next_call`.
    """

    def __init__(self, tasks: Catalog) -> None:
        self._tasks = tasks
        self.early = EarlyPolls()
        """The requests to poll before `_next_poll_at`, because a call has ended."""
        self.on_woken: dict[str, Callable[[], None]] = {}
        """For each queue, a function that ends the wait of its claim, so that a woken call starts at once."""
        self.takes_next_call: dict[str, Callable[[], bool]] = {}
        """For each queue, a function that tells whether a free thread of this worker is waiting for a call."""
        self._stores_by_engine: dict[Engine, CallStores] = {}
        """The stores on the engine of the latest poll, so that a poll need not create repositories."""
        self._ticks = DueTicks(tasks, self.on_woken)
        """Sends the calls of the schedules that a poll has found due."""
        self._next_poll_at = -math.inf
        """The monotonic time of the next regular poll."""
        self._swept_at = -math.inf
        """The monotonic time of the last sweep."""
        self._forgot_schedules_at = -math.inf
        """When the schedules that the code no longer defines were last deleted, on the clock of `tasks`."""

    def __repr__(self) -> str:
        return "the waking of parked calls"

    @property
    def is_failing(self) -> bool:
        """Whether the due ticks of a task cannot be sent. The worker's health check reads this."""
        return bool(self._ticks.failing)

    def __call__(self, engine: Engine) -> float:
        """Poll once, and send a batch of ticks. Returns the seconds until the next poll."""
        try:
            with _collecting_lock_timeout([]):
                self.poll(engine)
            next_batch_at = self._ticks.send(engine)
            clock = self._tasks.clock or time.monotonic
            now = clock()
            if abs(now - self._forgot_schedules_at) >= FORGET_INTERVAL:  # the clock of a test can go back
                forget_removed(self._tasks, engine, self.on_woken.keys())
                self._forgot_schedules_at = now
        except StoreBusy:
            return PAUSE
        return min(self._next_poll_at, next_batch_at) - time.monotonic()

    def poll(self, engine: Engine) -> bool:
        """Wake the parked calls that can go on. Returns whether any was woken, or more are left to check."""
        stores = self._stores_on(engine)
        now = time.monotonic()
        self._next_poll_at = now + IDLE_PAUSE
        self.early.begin_poll()
        if not stores.activity.has_calls():
            return False
        names = (name for task in tuple(self._tasks.registered.values()) for name in (task.name, *task.former_names))
        found = Parked(stores).poll(first_due_keys(stores.sql, self._tasks.stores.naming, names))
        self._ticks.note(found.keys, found.now)
        has_more = len(found.dependency_ended) >= BATCH
        if found.has_rows:
            self._next_poll_at = now + (SHORTEST_PAUSE if has_more else PAUSE)
        woken = set[str]()
        timeouts = list[StoreBusy]()
        with _collecting_lock_timeout(timeouts):
            woken |= wake_due(stores, found)
        if found.has_limits:
            with _collecting_lock_timeout(timeouts):
                woken |= self._wake_limits(stores)
        self.notify(woken)
        self.early.end_poll(now, has_dependencies=found.has_dependencies, has_advanced=bool(found.dependency_ended))
        if now >= self._swept_at + SWEEP_INTERVAL:
            self._swept_at = now
            woken_by_sweep = self.sweep(stores, has_rows=found.has_rows)
            has_more |= bool(woken_by_sweep)
        if timeouts:
            raise timeouts.pop()
        return bool(woken) or has_more

    def notify(self, queues: set[str]) -> None:
        """Let this worker claim the calls that were woken. Other workers notice them a little later."""
        for queue in queues & self.on_woken.keys():
            self.on_woken[queue]()

    def hand_over(self, woken: Sequence[CallId]) -> set[str]:
        """Let this worker claim calls that it has woken. Returns the queues whose other workers must be notified.

        This worker needs no help with a queue if only one call was woken there, and a free thread is waiting for it.
        """
        for_others = set()
        ids_by_queue = by_queue(woken)
        for queue, ids in ids_by_queue.items():
            takes_next_call = self.takes_next_call.get(queue, lambda: False)
            if len(ids) > 1 or not takes_next_call():
                for_others.add(queue)
        self.notify(set(ids_by_queue))
        return for_others

    def sweep(self, stores: CallStores, *, has_rows: bool) -> set[str]:
        """Repair what a crash or another program has left, and delete old rows. Returns the queues of woken calls."""
        unblocked = set[str]()
        if has_rows:
            _delete_leftovers(stores)
            # On a server, a redrive does not see a call that is parked before the redrive commits.
            for name in stores.names:
                has_unblocked = internals(stores.queue(name)).unblock_groups()
                if has_unblocked:
                    unblocked.add(name)
        woken = wake_lost(stores) | unblocked
        self.notify(woken)
        return woken

    def _stores_on(self, engine: Engine) -> CallStores:
        if engine not in self._stores_by_engine:
            self._stores_by_engine = {engine: self._tasks.call_stores(engine)}
        return self._stores_by_engine[engine]

    def _wake_limits(self, stores: CallStores) -> set[str]:
        """Wake the calls whose limits allow another start, or no longer exist. Returns their queues."""
        rules = {
            (name, limit.prefix): limit.rule
            for task in tuple(self._tasks.registered.values())
            for limit in task.task_limits
            for name in (task.name, *task.former_names)
        }
        due = dict[str, LimitQueue]()
        outdated = set[str]()
        for backlog in Starts(stores).backlogs(rules, PAUSE):
            task = self._tasks.lookup(backlog.task)
            if task is None:
                continue
            limit = next((limit for limit in task.task_limits if backlog.key.startswith(limit.prefix)), None)
            if limit is None:
                outdated.add(backlog.parked_key)  # a deployment has changed or removed the limit
                continue
            if backlog.can_wake(limit.rule):
                due[backlog.key] = LimitQueue(backlog.key, limit.rule)
            if limit.rule.rate is not None:
                self._poll_when_rate_frees(backlog, limit.rule.period)
        woken = set[str]()
        for key in sorted(due, key=lock_order):
            calls = self._wake_key(stores, due[key])
            woken |= {call.queue for call in calls}
        without_limit = [call for key in outdated for call in Parked(stores).asleep("limit", key)]
        woken |= _wake(stores, without_limit)
        return woken

    def _wake_key(self, stores: CallStores, limit_queue: LimitQueue) -> list[CallId]:
        """Wake the calls that one key of a limit lets run. First free the slots of calls that have lost their lease."""
        if limit_queue.rule.at_once is not None:
            return despite_locked_limit(stores.transaction, limit_queue.free_lost_and_wake)
        calls = despite_locked_limit(limit_queue.wake, stores)  # a rate has no slots, and so needs no transaction
        for queue in self.hand_over(calls):
            internals(stores.queue(queue)).notify_workers()
        return calls

    def _poll_when_rate_frees(self, backlog: Backlog, period: float) -> None:
        """Schedule the next poll for the time at which a rate limit allows another start.

        While the woken calls do not start, for example in a paused queue, the pause doubles with each poll.
        """
        seconds = backlog.rate_frees_in
        if seconds is None:
            seconds = max(period, backlog.woken_ago or 0)
        self._next_poll_at = min(self._next_poll_at, time.monotonic() + max(seconds, SHORTEST_PAUSE))


def wake_due(stores: CallStores, found: PollResult) -> set[str]:
    """Wake the calls that have their signal, or whose dependencies have ended. Returns their queues."""
    woken = _wake(stores, found.signalled.get("", []))
    for name in filter(None, found.signalled):
        woken |= stores.transaction(partial(deliver_stored, name=name))
    for calls in in_batches(found.dependency_ended, 50):
        woken |= stores.transaction(partial(_advance, calls=calls))
    return woken


def _wake(stores: CallStores, calls: Sequence[CallId]) -> set[str]:
    """Wake parked calls, with one transaction for each batch. Returns their queues."""

    def wake(stores: CallStores, batch: Sequence[CallId]) -> set[str]:
        return Parked(stores).wake(batch)

    woken = set[str]()
    for batch in in_batches(calls, 1000):
        woken |= stores.transaction(partial(wake, batch=batch))
    return woken


def _advance(stores: CallStores, calls: Sequence[CallId]) -> set[str]:
    return Dependencies(stores).advance(calls)


def _delete_leftovers(stores: CallStores) -> None:
    """Delete the rows of calls that no longer exist, lost slots, and old starts and signals."""
    for table in (Parked(stores), Steps(stores)):
        for queue, orphans in by_queue(table.orphans()).items():
            for ids in in_batches(orphans, 1000):
                table.delete(queue, ids)
    starts = Starts(stores)
    for key in starts.keys_with_lost_slots():
        despite_locked_limit(stores.transaction, partial(_free_lost, key=key))
    starts.delete_old()
    Signals(stores).delete_old()


def _free_lost(stores: CallStores, key: str) -> None:
    """Free the slots of a limit's key whose calls have lost their leases, unless the key stays locked."""
    has_lock = LimitLocks(stores).take(key)
    if has_lock:
        Starts(stores).free_lost(key)


@contextmanager
def _collecting_lock_timeout(timeouts: list[StoreBusy]) -> Iterator[None]:
    """Append a lock timeout of the block to `timeouts`, and go on: the work that follows needs other locks."""
    try:
        yield
    except StoreBusy as error:
        if not is_lock_timeout(error):
            raise
        timeouts.append(error)
