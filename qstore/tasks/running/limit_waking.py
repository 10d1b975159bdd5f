"""Wakes the calls that wait for limits where no ending call does: under a rate, or after a crash or a cancellation.

A *waiter* is such a call, and a *key* stands for one limit and one value of its parameter. The *scan* reads all
waiters. While it pauses, the worker reads only the keys that it *watches*: those that the last scan has found, and
those under which a call was parked since. A key under a rate limit also has a timer: see `rate_races.py`.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from qstore.calls.limits.admission import LimitQueue
from qstore.calls.limits.backlogs import Backlogs
from qstore.calls.limits.keys import lock_order
from qstore.calls.limits.locks import despite_locked_limit
from qstore.calls.limits.rules import Backlog, Rule
from qstore.calls.parking import RESUMING, Parked, wake_in_batches
from qstore.calls.polling import IdRange, Polls
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores
from qstore.queues.internals import internals
from qstore.tasks.defining.task import Catalog, Task
from qstore.tasks.running.rate_races import RateRaces
from qstore.tasks.running.scans import LONGEST_PAUSE, Scan

HORIZON = LONGEST_PAUSE + 10
"""Seconds. A key whose rate limit allows no start that soon is not watched, because a later scan finds it in time."""

SHORTEST_TIMER = 0.01

MOST_KEYS = 256
"""If a poll would have to read more watched keys, it scans. Keys that are left to other workers do not count."""


class _Watch(NamedTuple):
    """When to read a key again."""

    rule: Rule
    timer: float = math.inf
    """The monotonic time at which its rate limit allows another start."""
    is_polled: bool = True
    """Whether each poll reads the key. Otherwise, its rate limit is reached, and only the timer can change that."""


class LimitWaker:
    """Scans for waiters, and watches their keys. Any thread can call `note_parked`.

    `hand_over` lets this worker claim the calls that it has woken. It returns the queues that need other workers too.
    """

    def __init__(self, tasks: Catalog, hand_over: Callable[[Sequence[CallId]], set[str]]) -> None:
        self._tasks = tasks
        self._hand_over = hand_over
        self.scan = Scan()
        self.races = RateRaces()
        self._watches: dict[str, _Watch] = {}
        self._parked_under: dict[str, Rule] = {}
        """The keys under which calls were parked since the last poll."""

    @property
    def next_timer(self) -> float:
        """The monotonic time at which the next timer is due, or infinity."""
        return min(self._timers().values(), default=math.inf)

    def note_parked(self, limit_queues: Iterable[LimitQueue]) -> None:
        """Watch the keys of a call whose parking has committed."""
        for limit_queue in limit_queues:
            self._parked_under[limit_queue.key] = limit_queue.rule

    def note_new_waiters(self, stores: CallStores, new_ids: Mapping[str, IdRange]) -> None:
        """Watch the keys of the parked calls with these ids, by queue. Another process can have parked them."""
        for queue, ids in new_ids.items():
            for name, parked_key in Polls(stores).limit_keys(queue, ids):
                key = parked_key.removeprefix(RESUMING)
                rule = _rule_of(self._tasks.lookup(name), key)
                if rule is not None:
                    self._parked_under[key] = rule

    def forget(self) -> None:
        """Stop watching, because a poll has found no waiter. A key that was noted during that poll stays."""
        self._watches = {}
        self.races.keep_only(())

    def poll(self, stores: CallStores) -> set[str]:
        """Wake the waiters whose limits allow another start, or no longer exist. Returns their queues."""
        self.races.keep_only(self._watches)
        while self._parked_under:
            key, rule = self._parked_under.popitem()
            self._watches[key] = self._watches.get(key, _Watch(rule))._replace(is_polled=True)
        now = time.monotonic()
        keys = [key for key, watch in self._watches.items() if watch.is_polled or watch.timer <= now]
        kept_keys = [key for key in keys if not self.races.is_left(key)]
        if self.scan.is_due or len(kept_keys) > MOST_KEYS:
            return self._scan_and_wake(stores)
        return self._read_and_wake(stores, keys)

    def run_timers(self, stores: CallStores) -> set[str]:
        """Wake the waiters of the keys whose timers are due. Returns their queues."""
        now = time.monotonic()
        return self._read_and_wake(stores, [key for key, timer in self._timers().items() if timer <= now])

    def _timers(self) -> dict[str, float]:
        """Return the timers by key, except for the keys that are left to other workers. A poll reads these when due."""
        return {key: watch.timer for key, watch in self._watches.items() if not self.races.is_left(key)}

    def _scan_and_wake(self, stores: CallStores) -> set[str]:
        """Read all waiters, replace the watches, and wake the waiters that can run. Returns their queues."""
        rules = {
            (name, limit.prefix): limit.rule
            for task in tuple(self._tasks.registered.values())
            for limit in task.task_limits
            for name in (task.name, *task.former_names)
        }
        due = dict[str, Rule]()
        outdated = set[str]()
        began = time.monotonic()
        with self.scan.timed():
            backlogs = Backlogs(stores).scan(rules, HORIZON)
            self._watches = {}
            for name, backlog in backlogs:
                task = self._tasks.lookup(name)
                if task is None:
                    continue
                rule = _rule_of(task, backlog.key)
                if rule is None:
                    outdated.add(backlog.parked_key)  # a deployment has changed or removed the limit
                    continue
                self._watch(backlog, rule)
                if backlog.can_wake(rule):
                    due[backlog.key] = rule
        self._note_races([backlog for _, backlog in backlogs], began)
        woken = self._wake_keys(stores, due)
        without_limit = [call for key in outdated for call in Parked(stores).asleep("limit", key)]
        return woken | wake_in_batches(stores, without_limit)

    def _read_and_wake(self, stores: CallStores, keys: Sequence[str]) -> set[str]:
        """Read some watched keys, renew their watches, and wake the waiters that can run. Returns their queues.

        If the oldest waiter has been woken, the others need no wake-up until it has started or the timer is due.
        """
        now = time.monotonic()
        watches = {key: self._watches[key] for key in keys}
        backlogs = Backlogs(stores).of_keys({key: watch.rule for key, watch in watches.items()})
        for key in keys:
            del self._watches[key]
        due = dict[str, Rule]()
        for backlog in backlogs:
            watch = watches[backlog.key]
            self._watch(backlog, watch.rule)
            may_need_wake_up = not backlog.woken or watch.timer <= now
            if may_need_wake_up and backlog.can_wake(watch.rule):
                due[backlog.key] = watch.rule
        self._note_races(backlogs, now)
        return self._wake_keys(stores, due)

    def _note_races(self, backlogs: Sequence[Backlog], began: float) -> None:
        """Count the lost races that a read shows, after it has renewed the watches. `began`: when that read began."""
        by_key: dict[str, list[Backlog]] = {}
        for backlog in backlogs:
            by_key.setdefault(backlog.key, []).append(backlog)
        for key, of_key in by_key.items():
            watch = self._watches.get(key)
            if watch is not None:
                self.races.note_read(key, watch.rule, of_key, began)

    def _watch(self, backlog: Backlog, rule: Rule) -> None:
        """Watch the key of some waiters. A key can have several backlogs, of which the most urgent one counts."""
        is_polled = not backlog.waits_for_rate(rule)
        seconds = backlog.seconds_until_rate_frees(rule)
        if seconds > HORIZON and not is_polled:
            return
        timer = time.monotonic() + max(seconds, SHORTEST_TIMER)
        other = self._watches.get(backlog.key, _Watch(rule, is_polled=False))
        self._watches[backlog.key] = _Watch(rule, min(timer, other.timer), is_polled or other.is_polled)

    def _wake_keys(self, stores: CallStores, rules: dict[str, Rule]) -> set[str]:
        woken = set[str]()
        for key in sorted(rules, key=lock_order):
            calls = self._wake_key(stores, LimitQueue(key, rules[key]))
            if calls:
                self.races.note_won(key)
            woken |= {call.queue for call in calls}
        return woken

    def _wake_key(self, stores: CallStores, limit_queue: LimitQueue) -> list[CallId]:
        """Wake the calls that one key of a limit lets run. First free the slots of calls that have lost their lease."""
        if limit_queue.rule.at_once is not None:
            return despite_locked_limit(stores.transaction, limit_queue.free_lost_and_wake)
        calls = despite_locked_limit(limit_queue.wake, stores)  # a rate has no slots, and so needs no transaction
        for queue in self._hand_over(calls):
            internals(stores.queue(queue)).notify_workers()
        return calls


def _rule_of(task: Task[..., Any] | None, key: str) -> Rule | None:
    """Return the numbers of the task's limit that has this key. None if the task is unknown, or has no such limit."""
    limits = () if task is None else task.task_limits
    return next((limit.rule for limit in limits if key.startswith(limit.prefix)), None)
