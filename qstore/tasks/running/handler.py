"""The handler of a worker of tasks. It creates a `CallJob` for each message."""

from collections.abc import Sequence
from functools import partial
from typing import Any, override

from sqlalchemy import Engine

from qstore.calls.capping import Cap
from qstore.calls.origins import BATCH, Origins
from qstore.calls.pruning import Records
from qstore.calls.stores import CallStores
from qstore.localkv import AsyncLocalKvRepository, LocalKvRepository
from qstore.localkv.keys import sweep
from qstore.repository.connections import Join
from qstore.tasks.defining.task import Task
from qstore.tasks.running.admission import Admission
from qstore.tasks.running.backlog import Backlog
from qstore.tasks.running.job import CallJob, TaskPlan, WorkerQueue
from qstore.tasks.running.paused_tasks import PausedTasks
from qstore.tasks.running.renamed import OrderAcrossNames
from qstore.tasks.running.unique_keys import UniqueKeys
from qstore.tasks.running.waking import Waker
from qstore.tasks.schedules.in_code import Schedules
from qstore.worker.handler import Capabilities, Claims, Handler, PeriodicFunction
from qstore.worker.message import Message
from qstore.worker.policy import RetryPolicy


class TaskHandler(Handler):
    """Runs the calls of one queue. `stores` and `localkv` are repositories on the worker's engine."""

    label = "tasks"
    can_report_later = True
    waker: Waker

    def __init__(
        self,
        schedules: Schedules,
        queue: str,
        stores: CallStores,
        localkv: LocalKvRepository | AsyncLocalKvRepository,
        waker: Waker,
        periodic: Sequence[PeriodicFunction],
        *,
        history: float | None,
        is_async: bool,
        has_around: bool,
    ) -> None:
        self.tasks = schedules.tasks
        self._schedules = schedules
        self.queue = queue
        self.localkv = localkv
        self.waker = waker
        self.shared_periodic = periodic
        self._plans: dict[Task[..., Any] | None, TaskPlan] = {}
        self.prune = partial(_prune, stores, Cap(queue))
        backlog = Backlog(queue)
        admission = Admission(self.tasks, stores, waker, backlog)
        paused = PausedTasks(self.tasks, stores, backlog)
        order = OrderAcrossNames(stores, queue)
        keys = UniqueKeys(stores)
        self.early_waking = waker.early
        self._shared = WorkerQueue(
            queue, self.tasks, stores, admission, paused, keys, order, waker, history, is_async, has_around
        )

    @override
    def capabilities(self) -> Capabilities:
        """Return the tasks that the worker can run, also those of other queues, and the schedules of its queue."""
        tasks = self.tasks.registered.copy()
        schedules = self._schedules.registered.copy()
        runnable = [task for task in tasks.values() if not task.session_mismatch(is_async=self._shared.is_async)]
        return Capabilities(
            [name for task in runnable for name in (task.name, *task.former_names)],
            [name for name, schedule in schedules.items() if schedule.task.queue == self.queue],
        )

    @override
    def begin_run(self, claims: Claims) -> list[str]:
        """At the worker's start, let the waker reach the claims of this queue. Returns warnings about the tasks."""
        self.waker.add_queue(self.queue, claims)
        return [f"a task cannot be sent: {problem}" for problem in self.tasks.problems()]

    @override
    def wake_for_drain(self, engine: Engine) -> bool:
        """Before a draining worker stops, make the waiting calls due that can run now. Returns whether any were."""
        has_woken_renamed = self._shared.order.wake()
        self.waker.end_pauses()
        has_woken_parked = self.waker.poll(engine)
        return has_woken_renamed or has_woken_parked

    @override
    def can_be_atomic(self, *, by_default: bool) -> bool:
        """Whether any task is atomic. `by_default` applies to the tasks that do not set `atomic`."""
        return any(task.message_options.get("atomic", by_default) for task in self.tasks.registered.copy().values())

    @override
    def job_for(self, message: Message, policy: RetryPolicy, engine: Engine) -> CallJob:
        """Return the job for a claimed message. The calls of one task share a cached `TaskPlan`."""
        task = None if message.kind is None else self.tasks.lookup(message.kind)
        plan = self._plans.get(task)
        if plan is None or plan.worker_policy is not policy:  # with `options_for`, each message can have another policy
            plan = TaskPlan(task, policy, is_async=self._shared.is_async)
            self._plans[task] = plan
        return CallJob(self._shared, plan, message, engine)


def _prune(stores: CallStores, cap: Cap, join: Join) -> int:
    """Delete a batch of expired keys, of old records of calls, and of the keys of such calls. Returns their number."""
    stores = stores.joined(join)
    deleted = sweep(stores.localkv, BATCH)
    if stores.activity.has_calls():
        deleted += Records(stores).prune()
        deleted += Records(stores).delete_early(cap.next_batch(stores))
        deleted += Origins(stores).prune()
    return deleted
