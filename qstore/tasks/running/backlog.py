"""Parks a backlog in batches: the calls behind a parked call that would be parked for the same reason.

Parked one by one, thousands of calls would hold up the other calls for a long time.
"""

import threading
from collections.abc import Callable
from secrets import SystemRandom
from typing import Any

from qstore.calls.deadlines import until_deadline
from qstore.calls.ending import forget_postponements
from qstore.calls.limits.locks import LimitLocks
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.readiness import readiness
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores, SyncQueue
from qstore.queues.internals import internals
from qstore.transport import TransportRepository
from qstore.worker.claim_bytes import next_count
from qstore.worker.message import Message

PARKED_FOR = (12 * 3600.0, 24 * 3600.0)
"""The fewest and the most seconds after which a parked call is delivered without a wake-up.

That finds a call whose row in `parked` was lost, or whose task was removed. Each parking draws its own time, because a
backlog that came due at once would hold up the other calls of its queue.
"""

FIRST_BATCH = 4
"""Messages that are claimed at first to park a backlog. The number doubles from one batch to the next."""

LAST_BATCH = 512
"""The most messages that are claimed at a time to park a backlog."""

Concerns = Callable[[StoredCall], bool]
"""Tells without a statement whether a call can belong to the backlog."""

RowsFor = Callable[[CallStores, list[StoredCall]], dict[StoredCall, ParkedCall]]
"""Takes calls that could start, and returns the rows of those that must be parked."""


def parking_time() -> float:
    """Return the seconds for which to park a call that waits for a limit or for the end of a pause."""
    return SystemRandom().uniform(*PARKED_FOR)  # the application can have seeded the module `random`


class Backlog:
    """Parks the backlogs of one queue in a worker."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._parking = threading.Lock()
        self.has_missed_turn = False
        """Whether another worker had the turn when this worker last tried to park a backlog."""

    def park(self, stores: CallStores, concerns: Concerns, rows_for: RowsFor) -> None:
        """In the transaction that parks a call, park the calls behind it, unless another thread or worker does.

        Each claim would read and skip the rows that the others have locked.
        """
        is_free = self._parking.acquire(blocking=False)
        if not is_free:
            return
        try:
            has_turn = LimitLocks(stores).try_take(f"parking {self._queue}")
            self.has_missed_turn = not has_turn
            if has_turn:
                self._park_batches(stores, concerns, rows_for)
        finally:
            self._parking.release()

    def _park_batches(self, stores: CallStores, concerns: Concerns, rows_for: RowsFor) -> None:
        """Park the next messages of the queue, in batches, as long as half of a batch belongs to the backlog.

        A batch of large messages is the last one, because one transaction has all batches.

        This does not lock the key of a limit: on PostgreSQL, a claim can wait for a worker that has locked its message
        and wants that lock.
        """
        queue = stores.queue(self._queue)
        count = FIRST_BATCH
        now = stores.now()
        seconds = parking_time()
        others: list[Any] = []  # leases or received messages, as the queue returns them
        while count <= LAST_BATCH:
            ready: dict[StoredCall, tuple[Any, float]] = {}  # each with its received message and its delay
            claimed = _claim(queue, count)
            for message in claimed:
                call = StoredCall.of(self._queue, message.id, message.payload)
                # After an expired lease, a delivery must count the crash.
                if call is None or message.previous_lease_expired or not concerns(call):
                    others.append(message.received)
                    continue
                found = readiness(stores, call, now)
                if found.state == "ready":
                    ready[call] = message.received, until_deadline(seconds, found.time_left)
                else:
                    others.append(message.received)
            rows = rows_for(stores, list(ready)) if ready else {}
            others += [received for call, (received, _) in ready.items() if call not in rows]
            if rows:
                internals(queue).postpone_many([ready[call] for call in rows])
                forget_postponements(stores, list(rows))
                self._write_rows(stores, rows, seconds)
            is_next_too_large = bool(claimed) and next_count(count, claimed) < 2 * count
            if 2 * len(rows) < count or is_next_too_large:
                break
            count *= 2
        for received in others:
            queue.give_back(received)

    def _write_rows(self, stores: CallStores, rows: dict[StoredCall, ParkedCall], seconds: float) -> None:
        """Store why calls are parked, with one statement for all that have the same row."""
        ids_by_row: dict[ParkedCall, list[int]] = {}
        for call, row in rows.items():
            ids_by_row.setdefault(row, []).append(call.id)
        for row, ids in ids_by_row.items():
            Parked(stores).park(self._queue, ids, row, seconds)


def _claim(queue: SyncQueue, count: int) -> list[Message]:
    if isinstance(queue, TransportRepository):
        return list(map(Message, queue.claim_many("qstore", count)))
    return list(map(Message, queue.receive(count)))
