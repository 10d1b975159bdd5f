"""Keeps the activity store: it reads the pauses, writes progress, totals, backlogs and presence, and deletes old rows.

It has its own thread or task and connections, so no lease waits.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any

from qstore.activity.pruning import BATCH
from qstore.activity.records import Total
from qstore.errors import StoreBusy
from qstore.worker import progress
from qstore.worker.activity_status import ActivityStatus, is_unavailable
from qstore.worker.lane import Lane
from qstore.worker.presence import presence_of
from qstore.worker.runtime import Runtime

FIRST_ROUND = 0.2
"""Seconds after the start. A shorter run writes only once, at its end."""

TOTALS_INTERVAL, PRESENCE_INTERVAL = 5.0, 10.0

MANY_ATTEMPTS = 5 * BATCH
"""With as many new attempts, totals and pruning do not wait for their interval."""

IDLE_PRUNING_INTERVAL = 60.0
"""Seconds after which one more queue is pruned although it has no new attempts."""

REST = 0.02
"""Seconds between two batches of old rows, in which others can write."""

LAST_PRUNING = 3.0
"""Seconds for old rows at the end of a run."""


@dataclass(eq=False)
class _Book:
    """What is left to do for one queue."""

    lane: Lane
    progress: progress.ProgressWriter
    totals: list[Total] = field(default_factory=list)
    backlog: int | None = None
    """The last one that was written."""
    has_old_rows: bool = True


class Bookkeeper:
    """Works for all queues of a run. Idle queues need no statements of their own."""

    def __init__(self, runtime: Runtime, lanes: Sequence[Lane]) -> None:
        self._runtime, self._books = runtime, [_Book(lane, progress.ProgressWriter(lane)) for lane in lanes]
        self._stores: dict[ActivityStatus, list[Lane]] = {}
        self._workers: dict[tuple[ActivityStatus, str], list[Lane]] = {}
        for lane in lanes:
            self._stores.setdefault(lane.journal.activity, []).append(lane)
            self._workers.setdefault((lane.journal.activity, lane.settings.worker_id), []).append(lane)
        self._started = time.monotonic()
        histories = [lane.settings.history or math.inf for lane in lanes]
        self._pruning_interval = max(TOTALS_INTERVAL, min(IDLE_PRUNING_INTERVAL, *histories))
        self._totals_at = self._presence_at = self._progress_at = self._started
        self._pruning_at, self._pruned = self._started + self._pruning_interval, 0
        self._unavailable: set[ActivityStatus] = set()
        """The stores that have not answered in this round. Each other call would wait just as long."""
        self._ended, self._has_ended = runtime.new_event(), False

    def run(self) -> None:
        """Keep the books until `end` is called, and then close them."""
        try:
            wait = FIRST_ROUND
            while not self._ended.wait(wait):
                self._unavailable.clear()
                self._look()
                self._write_what_is_due()
                wait = self._until_next_round()
            self._write_progress()
            self._write_totals(is_last=True)
            self._write_presence(is_last=True)
            ends = time.monotonic() + LAST_PRUNING
            while self._prune() and time.monotonic() < ends:
                self._runtime.pause(REST)
        finally:
            for book in self._books:
                book.lane.side.close()

    def end(self) -> None:
        """Begin the last round."""
        self._has_ended = True
        self._ended.set()

    def _until_next_round(self) -> float:
        if any(book.has_old_rows and self._is_usable(book.lane) for book in self._books):
            return REST
        due = [activity.next_look for activity in self._stores]
        if any(activity.exists for activity in self._stores):
            due += self._totals_at, self._presence_at
            if any(book.progress.has_work for book in self._books):
                due.append(self._progress_at)
        return max(REST, min(due) - time.monotonic())

    def _look(self) -> None:
        for activity, lanes in self._stores.items():
            if time.monotonic() >= activity.next_look:
                if activity.look(activity.side):
                    activity.progress_at = time.monotonic()
                else:
                    self._unavailable.add(activity)
            for lane in lanes if activity.paused else ():
                if lane.journal.queue in activity.paused:
                    lane.consumer.end_wait()

    def _write_what_is_due(self) -> None:
        now = time.monotonic()
        if not any(activity.exists for activity in self._stores):
            return
        if now >= self._progress_at:
            self._write_progress()
        if now >= self._presence_at:
            self._presence_at = now + PRESENCE_INTERVAL
            self._write_presence()
        if now >= self._totals_at or any(book.lane.journal.counted >= MANY_ATTEMPTS for book in self._books):
            self._totals_at = now + TOTALS_INTERVAL
            self._write_totals()
        if now >= self._pruning_at:
            self._pruning_at, self._pruned = now + self._pruning_interval, self._pruned + 1
            self._books[self._pruned % len(self._books)].has_old_rows = True
        self._prune()

    def _write_progress(self) -> None:
        for book in self._books:
            if book.progress.has_work:
                self._do(book.lane, "write progress", partial(book.progress.write, partial(self._write, book.lane)))
                self._progress_at = time.monotonic() + progress.INTERVAL

    def _write_totals(self, *, is_last: bool = False) -> None:
        for book in self._books:
            journal = book.lane.journal
            if book.totals:  # the store was busy
                self._do(book.lane, "write totals", partial(self._add_totals, book))
            if not book.totals and (tallies := journal.take_tallies()):
                book.totals = [Total(journal.queue, kind, **asdict(each)) for kind, each in tallies.items()]
                book.has_old_rows, book.backlog = True, None
                self._do(book.lane, "write totals", partial(self._add_totals, book))
            if book.backlog != 0 or not (is_last or book.lane.consumer.is_idle):
                self._do(book.lane, "write the backlog", partial(self._note_backlog, book))

    def _add_totals(self, book: _Book) -> None:
        totals, book.totals = book.totals, []
        try:
            self._write(book.lane, book.lane.journal.activity.side.add_totals, totals)
        except StoreBusy:  # after other errors, they can have been added
            book.totals = totals
            raise

    def _note_backlog(self, book: _Book) -> None:
        lane = book.lane
        count = lane.side.count_ready()
        self._write(lane, lane.journal.activity.side.note_backlog, lane.journal.queue, count)
        book.backlog = count

    def _write_presence(self, *, is_last: bool = False) -> None:
        for lanes in self._workers.values():
            self._do(lanes[0], "write its presence", partial(self._note_worker, lanes, is_last=is_last))

    def _note_worker(self, lanes: list[Lane], *, is_last: bool) -> None:
        first = lanes[0]
        repository = first.journal.activity.side
        self._write(first, lambda: repository.note_worker(presence_of(lanes, self._started)))
        if is_last:
            self._write(first, repository.note_stopped, first.settings.worker_id)

    def _prune(self) -> bool:
        """Delete one batch for each queue. Returns whether there can be more."""
        for book in self._books:
            if book.has_old_rows:
                self._do(book.lane, "delete old rows", partial(self._prune_one, book))
        return any(book.has_old_rows and self._is_usable(book.lane) for book in self._books)

    def _prune_one(self, book: _Book) -> None:
        lane, book.has_old_rows = book.lane, False
        prune = partial(lane.journal.activity.side.prune, lane.side.repository, history=lane.settings.history)
        book.has_old_rows = self._write(lane, prune) >= BATCH // 2  # a busy queue always has a few more

    def _is_usable(self, lane: Lane) -> bool:
        return lane.journal.activity.exists and lane.journal.activity not in self._unavailable

    def _do(self, lane: Lane, what: str, chore: Callable[[], None]) -> None:
        if not self._is_usable(lane):
            return
        try:
            chore()
        except Exception as error:  # noqa: BLE001  it is logged
            lane.journal.activity.failed(what, error)
            if is_unavailable(error):
                self._unavailable.add(lane.journal.activity)

    def _write(self, lane: Lane, method: Callable[..., Any], *args: object) -> Any:
        """Write between two sessions of the handlers. On SQLite, busy handlers would never leave the lock free."""
        turns = lane.handling.turns
        try:
            while not (turns.wait_until_free(self) or self._has_ended):
                self._look()
            return self._runtime.call(method, *args)
        finally:
            turns.wanted_by.discard(self)
