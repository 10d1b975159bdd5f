"""Enforces the limits of a task before a call starts: the call gets its slots, or is parked until it can."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from uuid import uuid4

from qstore.calls.deadlines import until_deadline
from qstore.calls.ending import forget_postponements
from qstore.calls.limit_locks import despite_locked_limit
from qstore.calls.limits import LimitQueue, Starts, admit
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.readiness import readiness
from qstore.calls.stored import CallId, StoredCall
from qstore.calls.stores import CallStores
from qstore.queues.internals import internals
from qstore.repository import Join
from qstore.tasks.defining.task import Catalog, Task
from qstore.tasks.steps.interruptions import Park
from qstore.transport import TransportRepository
from qstore.worker.deciding import Write
from qstore.worker.message import Message
from qstore.worker.outcomes import Interrupted, decision

PARKED_FOR = 3600.0
"""Seconds after which a parked call checks its limit without a wake-up, in case its row in `parked` was lost."""

FIRST_BATCH, LAST_BATCH = 4, 512
"""Messages that are claimed at a time to park a backlog. The number doubles from one batch to the next."""


class Admission:
    """Applies concurrency and rate limits for one worker. `on_woken` gets the queues in which calls became due."""

    def __init__(self, tasks: Catalog, stores: CallStores, on_woken: Callable[[set[str]], None]) -> None:
        self._tasks = tasks
        self._stores = stores
        self._on_woken = on_woken

    def enter(
        self, task: Task[..., Any], call: StoredCall, time_left: float, write_with_lease: Callable[[Write], None]
    ) -> Callable[[], None] | None:
        """Let a call start, or raise Park. Returns a function that frees its concurrency slots, if it has any."""
        limit_queues = [limit.queue_of(call) for limit in task.task_limits]
        token = uuid4().hex
        with_slots = [limit_queue for limit_queue in limit_queues if limit_queue.rule.at_once is not None]
        call_id = CallId(call.queue, call.id)
        full: LimitQueue | None = None
        resumes = False

        def decide(join: Join) -> None:
            nonlocal full, resumes
            stores = self._stores.joined(join)
            stores.activity.require_calls()
            if len(limit_queues) == 1 and limit_queues[0].admit_if_free(stores, call_id, token):
                full = None  # the transaction can be a repeat
                return
            resumes = bool(self._resuming(stores, [call]))
            full = admit(stores, limit_queues, call_id, token, resumes=resumes)

        def after_parking(stores: CallStores, limit_queue: LimitQueue) -> None:
            self._park_backlog(stores, call, limit_queue, resumes=resumes)
            # A slot can have become free since, and the call no longer waits for its other limits.
            for each in limit_queues:
                each.wake(stores)

        def free_slots(stores: CallStores) -> set[str]:
            woken = (limit_queue.wake(stores, freed=limit_queue.slot(token, call_id)) for limit_queue in with_slots)
            return set[str]().union(*woken)

        despite_locked_limit(write_with_lease, decide)
        if full is not None:
            reason = full.reason(call.task, resumes=resumes)
            seconds = until_deadline(PARKED_FOR, time_left)
            raise Park(self._stores, call, reason, seconds, partial(after_parking, limit_queue=full))
        if not with_slots:
            return None
        return lambda: self._on_woken(despite_locked_limit(self._stores.transaction, free_slots))

    def park_after_shutdown(self, task: Task[..., Any], call: StoredCall, error: BaseException) -> None:
        """If a shutdown has interrupted a task with a rate limit, raise Park without a delay.

        The next run then counts as resuming the call, and not as another start under the rate limit.
        """
        if _has_rate(task) and isinstance(stop := decision(error), Interrupted) and not isinstance(stop, Park):
            raise Park(self._stores, call, ParkedCall(call.task, "sleep", "", "another worker"), 0) from error

    def _resuming(self, stores: CallStores, calls: Sequence[StoredCall]) -> set[int]:
        """Return the ids of the calls that resume an earlier run. Only tasks with a rate limit are checked."""
        ids = [call.id for call in calls if _has_rate(self._tasks.lookup(call.task))]
        return Starts(stores).resuming(calls[0].queue, ids) if ids else set()

    def _park_backlog(self, stores: CallStores, first: StoredCall, limit_queue: LimitQueue, *, resumes: bool) -> None:
        """Also park the next messages of the queue, in batches, as long as half of a batch waits for the same limit.

        Parked one by one, thousands of calls would hold up the other calls for a long time. This does not lock the
        limit's key: on PostgreSQL, a claim can wait for a worker that has locked its message and wants that lock.
        """
        queue = stores.queue(first.queue)
        count = FIRST_BATCH
        now = stores.now()
        others: list[Any] = []  # leases or received messages, as the queue returns them
        while count <= LAST_BATCH:
            claimed = (
                queue.claim_many("qstore", count) if isinstance(queue, TransportRepository) else queue.receive(count)
            )
            own: dict[StoredCall, tuple[Any, float]] = {}
            for message in map(Message, claimed):
                call = StoredCall.of(first.queue, message.id, message.payload)
                is_own = (
                    call is not None
                    and not message.previous_lease_expired
                    and limit_queue in self._tasks.limit_queues_of(call)
                )
                if call is not None and is_own and (found := readiness(stores, call, now)).state == "ready":
                    own[call] = message.received, until_deadline(PARKED_FOR, found.time_left)
                else:
                    others.append(message.received)
            resuming = self._resuming(stores, list(own))
            others += [own.pop(call)[0] for call in list(own) if (call.id in resuming) != resumes]
            if own:
                internals(queue).postpone_many(list(own.values()))
                forget_postponements(stores, list(own))
            for task in {call.task for call in own}:
                ids = [call.id for call in own if call.task == task]
                Parked(stores).park(first.queue, ids, limit_queue.reason(task, resumes=resumes), PARKED_FOR)
            if 2 * len(own) < count:
                break
            count *= 2
        for received in others:
            queue.give_back(received)


def _has_rate(task: Task[..., Any] | None) -> bool:
    return task is not None and any(limit.rate is not None for limit in task.limits)
