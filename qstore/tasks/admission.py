"""Before a task with a limit starts: takes a place for its call, or parks the call and the backlog behind it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from uuid import uuid4

from qstore.calls.deadlines import until_deadline
from qstore.calls.ending import forget_postponements
from qstore.calls.limits import LimitQueue, Place
from qstore.calls.parking import Parked
from qstore.calls.readiness import readiness
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores
from qstore.repository import Join
from qstore.tasks.steps import Park
from qstore.tasks.task import Catalog
from qstore.transport import TransportRepository
from qstore.worker.delivery import Message, Write

PARKED_FOR = 3600.0
"""Seconds after which a call checks its limit by itself, in case its row was lost."""

FIRST_BATCH, LAST_BATCH = 4, 512
"""Messages that are claimed at a time to park a backlog. The number doubles from one batch to the next."""


class Admission:
    """For one worker. `on_woken` gets the queues in which calls were made due."""

    def __init__(self, tasks: Catalog, stores: CallStores, on_woken: Callable[[set[str]], None]) -> None:
        self._tasks, self._stores, self._on_woken = tasks, stores, on_woken

    def enter(
        self, call: StoredCall, line: LimitQueue, time_left: float, write_with_lease: Callable[[Write], None]
    ) -> Callable[[], None] | None:
        """Let a call start, or raise Park. Returns the function that gives up its place, if it has one."""
        place, is_admitted = Place(line.key, uuid4().hex, call.queue, call.id), False

        def admit(join: Join) -> None:
            nonlocal is_admitted
            stores = self._stores.joined(join)
            stores.activity.require_calls()
            is_admitted = line.admit(stores, place)

        def after_parking(stores: CallStores) -> None:
            self._park_backlog(stores, call, line)
            line.wake(stores)  # a place can have become free since

        write_with_lease(admit)
        if not is_admitted:
            seconds = until_deadline(PARKED_FOR, time_left)
            raise Park(self._stores, call, line.reason(call.task), seconds, after_parking)
        return None if line.rule.at_once is None else partial(self._leave, line, place)

    def _leave(self, line: LimitQueue, place: Place) -> None:
        self._on_woken(self._stores.transaction(partial(line.wake, freed=place)))

    def _park_backlog(self, stores: CallStores, first: StoredCall, line: LimitQueue) -> None:
        """Park the next messages of the queue too, as long as half of them wait for the same key.

        One by one, thousands of calls would hold up the others for a long time. This takes no lock of the key: on
        PostgreSQL, a claim can wait for a worker that has its message and wants this lock.
        """
        queue, count, now = stores.queue(first.queue), FIRST_BATCH, stores.now()
        others: list[Any] = []  # leases or received messages, as the queue returns them
        while count <= LAST_BATCH:
            parked, delays = list[StoredCall](), list[tuple[Any, float]]()
            claimed = (
                queue.claim_many("qstore", count) if isinstance(queue, TransportRepository) else queue.receive(count)
            )
            for message in map(Message, claimed):
                call = StoredCall.of(first.queue, message.id, message.payload)
                is_own = (
                    call is not None and not message.previous_lease_expired and self._tasks.limit_queue_of(call) == line
                )
                if call is not None and is_own and (found := readiness(stores, call, now)).state == "ready":
                    parked.append(call)
                    delays.append((message.received, until_deadline(PARKED_FOR, found.time_left)))
                else:
                    others.append(message.received)
            if parked:
                queue._postpone_many(delays)
                forget_postponements(stores, parked)
            for task in {call.task for call in parked}:
                ids = [call.id for call in parked if call.task == task]
                Parked(stores).park(first.queue, ids, line.reason(task), PARKED_FOR)
            if 2 * len(parked) < count:
                break
            count *= 2
        for received in others:
            queue.give_back(received)
