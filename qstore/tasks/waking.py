"""Wakes the parked calls whose reason has gone, and deletes the rows of calls that have gone. Any worker can do it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from sqlalchemy import Engine

from qstore.calls.limits import Place
from qstore.calls.parking import BATCH, Look
from qstore.errors import StoreBusy
from qstore.tasks import after
from qstore.tasks.limits import LimitQueue, free_lost_places, lost_places, prefix_of
from qstore.tasks.parking import Stores, in_batches
from qstore.validation import seconds

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

PAUSE, IDLE_PAUSE, SHORTEST_PAUSE = 0.6, 1.0, 0.01
"""Seconds between two looks: while there are rows, while there are none, and for a rate."""

TIDYING_INTERVAL = 20.0


class Waker:
    """A periodic function of each worker of tasks. While no call waits for a limit, a look is one statement."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self.on_woken: dict[str, Callable[[], None]] = {}
        """Lets the claim of a queue look at once."""
        self._stores: tuple[Engine, Stores] | None = None
        self._tidied_at = self._due_at = -math.inf

    def __repr__(self) -> str:
        return "the watch over parked calls"

    def __call__(self, engine: Engine) -> float:
        """Look once. Returns the seconds until the next look."""
        try:
            self.look(engine)
        except StoreBusy:
            return PAUSE
        return self._due_at - time.monotonic()

    def look(self, engine: Engine) -> bool:
        """Returns whether it has found anything that lets a call go on."""
        if self._stores is None or self._stores[0] is not engine:
            self._stores = engine, Stores.on(self._tasks, engine)
        stores, now = self._stores[1], time.monotonic()
        self._due_at = now + IDLE_PAUSE
        if not stores.activity.has_calls():
            return False
        found = stores.parked.look([stores.queue(name) for name in self._tasks.all_queues])
        if not found.has_rows:
            return False
        has_more = len(found.without_witness) >= BATCH
        self._due_at = now + (SHORTEST_PAUSE if has_more else PAUSE)
        woken = self._wake(stores, found)
        self.tell(woken)
        if now >= self._tidied_at + TIDYING_INTERVAL:
            self._tidied_at = now
            _tidy(stores)
        return bool(woken) or has_more

    def tell(self, queues: set[str]) -> None:
        """Let this worker claim the calls that were woken. Other workers notice them a little later."""
        for queue in queues & self.on_woken.keys():
            self.on_woken[queue]()

    def _wake(self, stores: Stores, found: Look) -> set[str]:
        woken: set[str] = set()
        for calls in in_batches(found.signalled, 1000):
            woken |= stores.transaction(partial(Stores.wake, calls=calls))
        for calls in in_batches(found.without_witness, 50):
            woken |= stores.transaction(partial(after.move_on, calls=calls))
        if found.limits:
            places = stores.starts.places()
            held: dict[str, list[Place]] = {}
            for place in set(places).difference(lost_places(stores, places)):
                held.setdefault(place.key, []).append(place)
            for key, kind in found.limits:
                woken |= self._wake_line(stores, key, kind, held.get(key, []))
        return woken

    def _wake_line(self, stores: Stores, key: str, kind: str, places: list[Place]) -> set[str]:
        if (task := self._tasks.lookup(kind)) is None:
            return set()
        if (limit := task.limit) is None or not key.startswith(prefix_of(self._tasks, limit)):  # the code has changed
            batches = in_batches(stores.parked.asleep("limit", key), 1000)
            return {queue for calls in batches for queue in stores.transaction(partial(Stores.wake, calls=calls))}
        line = LimitQueue(key, limit)
        woken = stores.transaction(line.wake) if line.free(stores, places) else set()
        if limit.rate is not None:
            count, ends_in = stores.starts.recent(key, period := seconds("period", limit.period))
            self._due_at = min(self._due_at, time.monotonic() + max(ends_in if count else period, SHORTEST_PAUSE))
        return woken


def _tidy(stores: Stores) -> None:
    for queue in stores.tasks.all_queues:
        for table in (stores.parked, stores.steps):
            for ids in in_batches(table.orphans(stores.queue(queue)), 1000):
                table.forget(queue, ids)
    for place in lost_places(stores, stores.starts.places()):
        stores.transaction(partial(_free, place=place))
    stores.starts.delete_old()
    stores.parked.delete_old_signals()


def _free(stores: Stores, place: Place) -> None:
    stores.starts.lock(place.key)
    free_lost_places(stores, [place])
