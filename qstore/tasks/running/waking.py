"""Wakes the parked calls that need not wait any longer, and cleans up after crashes. Each worker of tasks does both.

A *parked* call is a delayed message that waits for a limit, a signal, other calls or the end of its task's pause. To
*wake* it is to end its delay. A *poll* looks for such calls, and also for due *ticks*: the times at which a schedule
sends a call. A *sweep* is the less frequent clean-up.

A *scan* reads all calls that wait for one kind of event. While a scan is quick, each poll runs it. A slow scan pauses,
and the polls then read only the calls that can have changed: see `candidates.py` and `limit_waking.py`.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from sqlalchemy import Engine

from qstore.backends.database.error_kinds import is_lock_timeout_or_nowait
from qstore.calls.dependencies import Advanced, Dependencies
from qstore.calls.parking import wake_in_batches
from qstore.calls.pausing import wake_resumed
from qstore.calls.polling import BATCH, Changes, KeyQuery, PollResult, Polls
from qstore.calls.schedules.keys import first_due_keys
from qstore.calls.steps.signals import deliver_stored
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores, by_queue, in_batches
from qstore.errors import StoreBusy
from qstore.tasks.defining.task import Catalog
from qstore.tasks.running.candidates import CandidateLog
from qstore.tasks.running.early_polls import EarlyPolls
from qstore.tasks.running.limit_waking import LimitWaker
from qstore.tasks.running.scans import LONGEST_PAUSE, Scan
from qstore.tasks.running.sweeping import delete_orphans, repair
from qstore.tasks.schedules.at_run_time import DueTicks
from qstore.tasks.schedules.in_code import forget_removed
from qstore.worker.handler import Claims

PAUSE = 0.6
"""Seconds between two polls while the tables of parked calls, steps and limits have rows."""

IDLE_PAUSE = 1.0
"""Seconds between two polls while these tables are empty."""

SHORTEST_PAUSE = 0.01
"""The fewest seconds between two polls."""

SWEEP_INTERVAL = 20.0
"""Seconds between two sweeps while they are quick."""

LONGEST_ORPHAN_PAUSE = 3600.0
"""The most seconds between two searches for the rows of calls that no longer exist."""

FORGET_INTERVAL = 3600.0
"""Seconds between two checks for stored schedules that the code no longer defines."""


class Waker:
    """A periodic function that polls for parked calls and due ticks, with a constant number of statements.

    All queues of a worker share one `Waker`. When the worker starts, the handler of each queue calls `add_queue`.
    """

    def __init__(self, tasks: Catalog) -> None:
        self._tasks = tasks
        self.early = EarlyPolls()
        """The requests to poll before `_next_poll_at`, because a call has ended."""
        self.on_woken: dict[str, Callable[[], None]] = {}
        """For each queue, a function that ends the wait of its claim, so that a woken call starts at once."""
        self.takes_next_call: dict[str, Callable[[], bool]] = {}
        """For each queue, a function that tells whether a free thread of this worker is waiting for a call."""
        self._claims: set[Claims] = set()
        """The claims of each queue that runs. The parts of `Worker.only` share the `Waker`, but stop separately."""
        self.limits = LimitWaker(tasks, self.hand_over)
        self._candidates = CandidateLog()
        self._dependent_scan = Scan()
        self._signal_scan = Scan()
        self._repair_scan = Scan(samples=1, longest_pause=LONGEST_PAUSE - SWEEP_INTERVAL)
        self._orphan_scan = Scan(samples=1, longest_pause=LONGEST_ORPHAN_PAUSE)
        self._changes: Changes | None = None
        """The latest traces of other processes. They are read only while a scan pauses."""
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

    @property
    def is_stopped(self) -> bool:
        """Whether all queues are stopping. The worker then wakes calls for the other workers, but sends no ticks."""
        all_claims = self._claims.copy()  # another thread can add a queue
        return bool(all_claims) and all(claims.is_stopped for claims in all_claims)

    def add_queue(self, queue: str, claims: Claims) -> None:
        """Serve a queue whose run begins, and forget the claims of earlier runs."""
        self.on_woken[queue] = claims.end_wait
        self.takes_next_call[queue] = claims.takes_next_message
        self.early.has_backlog[queue] = claims.has_backlog
        stopped = {earlier for earlier in self._claims.copy() if earlier.is_stopped}
        self._claims.add(claims)
        self._claims -= stopped

    def __call__(self, engine: Engine) -> float:
        """Poll or run the timers of rate limits, and send a batch of ticks. Returns the seconds until the next call."""
        next_poll_at = min(self._next_poll_at, self.early.due_at())
        is_for_timer = self.limits.next_timer <= time.monotonic() < next_poll_at
        try:
            with _collecting_lock_timeout([]):
                if is_for_timer:
                    self.notify(self.limits.run_timers(self._stores_on(engine)))
                else:
                    self.poll(engine)
            next_batch_at = math.inf if self.is_stopped else self._serve_schedules(engine)
        except StoreBusy:
            return PAUSE
        return min(self._next_poll_at, self.limits.next_timer, next_batch_at) - time.monotonic()

    def poll(self, engine: Engine) -> bool:
        """Wake the parked calls that can go on. Returns whether any was woken, or more are left to check."""
        stores = self._stores_on(engine)
        now = time.monotonic()
        self._next_poll_at = now + IDLE_PAUSE
        self.early.begin_poll()
        if not stores.activity.has_calls():
            self.limits.forget()
            return False
        found = self._find(stores)
        self._ticks.note(found.keys, found.now)
        has_more = len(found.dependency_ended) >= BATCH
        if has_more:
            self._dependent_scan.make_due()
        if found.has_rows:
            self._next_poll_at = now + (SHORTEST_PAUSE if has_more else PAUSE)
        if not found.has_limits:
            self.limits.forget()
        woken = set[str]()
        timeouts = list[StoreBusy]()
        with _collecting_lock_timeout(timeouts):
            woken |= self._wake_found(stores, found)
        self.early.end_poll(now, has_dependencies=found.has_dependencies, has_advanced=bool(found.dependency_ended))
        if found.has_limits:
            with _collecting_lock_timeout(timeouts):
                woken |= self._wake_limits(stores)
        if found.has_signal_waits:
            with _collecting_lock_timeout(timeouts):
                woken |= self._wake_missed_signals(stores)
        if found.has_pauses:
            with _collecting_lock_timeout(timeouts):
                woken |= self._wake_resumed(stores)
        if now >= self._swept_at + SWEEP_INTERVAL:
            self._swept_at = now
            woken_by_sweep = self.sweep(stores, has_rows=found.has_rows)
            has_more |= bool(woken_by_sweep)
        if timeouts:
            raise timeouts.pop()
        return bool(woken) or has_more

    def end_pauses(self) -> None:
        """Let the next poll run all scans that wake calls."""
        for scan in (self._dependent_scan, self._signal_scan, self.limits.scan, self._repair_scan):
            scan.make_due()

    def note_ended(self, call: CallId) -> None:
        """Look for the dependents of a call that has left its queue, or may have. Any thread can call this."""
        self._candidates.note_ended(call)
        self.early.request(call.queue)

    def note_dependent(self, queue: str, dependency: CallId) -> None:
        """Check a call that was parked in a queue, because its dependency can have ended during the parking."""
        self._candidates.note_ended(dependency)
        self.early.request(queue, has_dependencies=True)

    def note_signal_wait(self, call: CallId) -> None:
        """Check a call that was parked for a signal, because the sender of that signal may not have seen the call."""
        self._candidates.note_signal_wait(call)

    def note_woken(self, key: str) -> None:
        """Note that the parking or the end of a call has woken a waiter of a limit. Any thread can call this.

        Other workers have then lost a race. If this worker had left the key to them, a poll resumes its timer.
        """
        was_left = self.limits.races.is_left(key)
        self.limits.races.note_won(key)
        if was_left:
            self.early.request_at_once()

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
        """Run the parts of a sweep that do not pause now. Returns the queues of woken calls."""
        if has_rows and self._orphan_scan.is_due:
            with self._orphan_scan.timed():
                delete_orphans(stores)
        if not self._repair_scan.is_due:
            return set()
        with self._repair_scan.timed():
            woken = repair(stores, has_rows=has_rows)
        self.notify(woken)
        return woken

    def _serve_schedules(self, engine: Engine) -> float:
        """Send a batch of ticks, and sometimes delete removed schedules. Returns the time of the next batch."""
        next_batch_at = self._ticks.send(engine)
        clock = self._tasks.clock or time.monotonic
        now = clock()
        if abs(now - self._forgot_schedules_at) >= FORGET_INTERVAL:  # the clock of a test can go back
            forget_removed(self._tasks, engine, self.on_woken.keys())
            self._forgot_schedules_at = now
        return next_batch_at

    def _stores_on(self, engine: Engine) -> CallStores:
        if engine not in self._stores_by_engine:
            self._stores_by_engine = {engine: self._tasks.call_stores(engine)}
        return self._stores_by_engine[engine]

    def _find(self, stores: CallStores) -> PollResult:
        """Run the statement of a poll. It checks all dependents, or only the candidates while that scan pauses."""
        if not (self._dependent_scan.is_due and self.limits.scan.is_due):
            self._read_changes(stores)
        due_ticks = self._due_ticks_query(stores)
        with self._candidates.taken() as candidates:
            if not self._dependent_scan.is_due:
                return Polls(stores).poll(due_ticks, candidates)
            with self._dependent_scan.timed():
                return Polls(stores).poll(due_ticks)

    def _due_ticks_query(self, stores: CallStores) -> KeyQuery | None:
        names = (name for task in tuple(self._tasks.registered.values()) for name in (task.name, *task.former_names))
        return first_due_keys(stores.sql, self._tasks.stores.naming, names)

    def _read_changes(self, stores: CallStores) -> None:
        """Find out what other processes have done. The first time, and after a worker has stopped, only a scan can.

        That worker no longer watches its limits, and may not have looked for the dependents of its last calls.
        """
        changes = Polls(stores).changes()
        self._candidates.note_changes(changes)
        earlier = self._changes
        if earlier is None or earlier.workers - changes.workers:
            self._dependent_scan.make_due()
            self.limits.scan.make_due()
        elif not self.limits.scan.is_due:  # a drain can park calls, and end before it counts as a worker
            self.limits.note_new_waiters(stores, changes.parked_since(earlier))
        self._changes = changes

    def _wake_found(self, stores: CallStores, found: PollResult) -> set[str]:
        """Wake the calls that a poll has found. Returns their queues."""
        try:
            advanced = wake_due(stores, found)
        except BaseException:
            self._dependent_scan.make_due()  # the next poll would not have these dependents among its candidates
            raise
        self.notify(advanced.queues)
        for dependency in advanced.polled:
            self._candidates.note_ended(dependency)
        return advanced.queues

    def _wake_limits(self, stores: CallStores) -> set[str]:
        woken = self.limits.poll(stores)
        self.notify(woken)
        return woken

    def _wake_resumed(self, stores: CallStores) -> set[str]:
        woken = wake_resumed(stores)
        self.notify(woken)
        return woken

    def _wake_missed_signals(self, stores: CallStores) -> set[str]:
        """Deliver the signals that have crossed a parking. While the scan pauses, check only the recent parkings."""
        if self._signal_scan.is_due:
            with self._signal_scan.timed():
                names = Polls(stores).missed_signals()
        else:
            names = Polls(stores).missed_signals_of(self._candidates.recent_signal_waits())
        woken = deliver_signals(stores, names)
        self.notify(woken)
        return woken


def wake_due(stores: CallStores, found: PollResult) -> Advanced:
    """Wake the calls that have the value of their signal, or whose dependencies have ended."""
    queues = wake_in_batches(stores, found.signalled)
    polled = []
    for calls in in_batches(found.dependency_ended, 50):
        advanced = stores.transaction(partial(_advance, calls=calls))
        queues |= advanced.queues
        polled += advanced.polled
    return Advanced(queues, polled)


def deliver_signals(stores: CallStores, names: Sequence[str]) -> set[str]:
    """Deliver stored signals, each in a transaction. Returns the queues of the woken calls."""
    woken = set[str]()
    for name in names:
        woken |= stores.transaction(partial(deliver_stored, name=name))
    return woken


def _advance(stores: CallStores, calls: Sequence[CallId]) -> Advanced:
    return Dependencies(stores).advance(calls)


@contextmanager
def _collecting_lock_timeout(timeouts: list[StoreBusy]) -> Iterator[None]:
    """Append a lock timeout of the block to `timeouts`, and go on: the work that follows needs other locks."""
    try:
        yield
    except StoreBusy as error:
        if not is_lock_timeout_or_nowait(error):
            raise
        timeouts.append(error)
