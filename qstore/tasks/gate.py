"""Before a task starts: parks its call if it has to wait for other calls or for a limit."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from uuid import uuid4

from qstore.calls.limits import Place
from qstore.calls.stored import time_in
from qstore.tasks import after, limits
from qstore.tasks.parking import Park, Stores, until_deadline
from qstore.tasks.waking import Waker
from qstore.worker.delivery import Delivery, Join, Message
from qstore.worker.outcomes import Retry
from qstore.worker.store.leases import Leases


class Gate:
    """For one queue. `finish`: returns the result of a call to an async or sync store."""

    def __init__(self, stores: Stores, queue: str, watch: Waker, finish: Callable[[Any], Any]) -> None:
        self._stores, self._queue, self._watch, self._finish = stores, queue, watch, finish

    def wait_for_others(self, delivery: Delivery) -> None:
        """Raise Park if a call with `after=` was released or woken too early, and Retry until its own delay is over."""
        id, fields = delivery.message.id, delivery.message.payload

        def look(stores: Stores) -> tuple[Any, float]:
            if (reason := after.still_waits(stores, self._queue, id)) is None:
                stores.parked.forget(self._queue, [id])
            return reason, stores.activity.now()

        reason, now = self._finish(self._stores.transaction(look))
        if reason is not None:
            raise Park(self._stores, (self._queue, id), reason, until_deadline(fields, after.PARKED_FOR, lambda: now))
        if (left := (time_in(fields, "after") or 0) - now) > 0:
            raise Retry(left, count=False)

    def enter(self, delivery: Delivery, leases: Leases) -> Callable[[], None] | None:
        """Take a place under the limit of the task, or raise Park. Returns the function that gives the place up."""
        fields, stores = delivery.message.payload, self._stores
        if (line := limits.line_of(stores.tasks, fields)) is None:
            return None
        place, parked_for = Place(line.key, uuid4().hex, self._queue, delivery.message.id), None

        def admit(join: Join) -> None:
            nonlocal parked_for
            joined = stores.joined(join)
            joined.activity.require_calls()
            is_admitted = line.admit(joined, place)
            parked_for = None if is_admitted else until_deadline(fields, limits.PARKED_FOR, joined.activity.now)

        def after_parking(joined: Stores) -> None:
            line.park_others(joined, self._queue, fields["kind"], self._claim)
            line.wake(joined)  # a place can have become free since

        leases.write_with_lease(delivery, admit)
        if parked_for is not None:
            raise Park(stores, place[2:], line.reason(fields["kind"]), parked_for, after_parking)
        return None if line.limit.at_once is None else partial(self._leave, line, place)

    def _leave(self, line: limits.LimitQueue, place: Place) -> None:
        self._watch.tell(self._finish(self._stores.transaction(partial(line.wake, freed=place))))

    def _claim(self, repository: Any, count: int) -> list[Message]:
        is_ordered = self._queue in self._stores.tasks.ordered_queues
        return list(map(Message, repository.claim_many("qstore", count) if is_ordered else repository.receive(count)))
