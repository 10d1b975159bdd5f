"""Creates the worker of tasks: a `Worker` for each queue, whose handler calls the task of each message."""

from collections.abc import Mapping
from typing import Any

from qstore.backends.aio.binds import is_async
from qstore.calls.ending import STORED_FOR
from qstore.calls.stores import STEP_HISTORY, CallStores
from qstore.common.validation import check_int, seconds
from qstore.errors import InvalidInput, InvalidType
from qstore.tasks.defining.task import Catalog
from qstore.tasks.running.handler import TaskHandler
from qstore.tasks.running.waking import Waker
from qstore.tasks.schedules.in_code import Schedules
from qstore.worker import AsyncWorker, Worker
from qstore.worker.settings import HIGHEST_CONCURRENCY, TotalConcurrency, check_callbacks, check_periodic, new_worker_id

NO_ENGINE = (
    "expected sessions that know their engine by now. With Flask, create the worker in `with app.app_context():`, and"
    " pass `around=lambda message: app.app_context()`, so that each task has a context too"
)


def create_worker(schedules: Schedules, sessions: Any, queues: Any, concurrency: Any, options: dict[str, Any]) -> Any:
    """Check the arguments of `Tasks.worker`, and return the worker.

    Each queue gets a `Worker` with a `TaskHandler`. They share the stores, the worker's id and the `Waker` of parked
    calls, and are combined into one worker.
    """
    tasks = schedules.tasks
    is_session_factory = hasattr(sessions, "class_") or hasattr(sessions, "session_factory")
    if not callable(sessions) or not is_session_factory:
        raise InvalidType.of("sessions", sessions, "a sessionmaker, an async_sessionmaker or a scoped session")
    if "session" in options:
        raise InvalidType("session", "a worker of tasks has no such argument. It uses its first argument, `sessions`")
    is_async_worker = is_async(sessions)
    has_around = options.get("around") is not None
    check_callbacks(options, awaited=is_async_worker)
    names = tasks.check_queues(queues)
    given_total = options.pop("total_concurrency", None)
    given_priorities = options.pop("priorities", None)
    total, priorities = _check_sharing(tasks, given_total, given_priorities)
    concurrency = _check_concurrency(tasks, concurrency, names, has_total=total is not None)
    for task in tasks.registered.values():
        if task.queue not in names:
            continue
        mismatch = task.session_mismatch(is_async=is_async_worker)
        if mismatch:
            raise InvalidInput("sessions", f"{mismatch}, or leave its queue {task.queue!r} to another worker (queues=)")
        if task.parameters.takes_context and not has_around:
            raise task.missing_around()
    shared_options = {"history": STORED_FOR, **options}
    if shared_options.get("worker_id") is None:
        shared_options["worker_id"] = new_worker_id()
    waker = Waker(tasks)
    periodic = check_periodic(shared_options.pop("periodic", ()))
    factory = getattr(sessions, "session_factory", sessions)
    worker_class: Any = AsyncWorker if is_async_worker else Worker
    try:
        repositories = {name: tasks._plain_repository(factory, name) for name in tasks.all_queues}
        localkv = tasks.localkv(factory)
    except RuntimeError as error:  # as Flask-SQLAlchemy raises
        raise InvalidInput("sessions", NO_ENGINE) from error
    history = None if shared_options["history"] is None else seconds("history", shared_options["history"])
    step_history = (history or 0) if "history" in options else STEP_HISTORY
    stores = CallStores(tasks.all_queues, repositories.__getitem__, lambda: localkv, step_history=step_history)
    for task in tasks.registered.values():
        for limit in task.task_limits:
            limit.check_length(stores.sql.longest_limit_key)
    workers = []
    for name in names:
        queue_options = {"concurrency": concurrency[name], "periodic": schedules.periodic(name)}
        handler = TaskHandler(
            schedules,
            name,
            stores,
            localkv,
            waker,
            periodic,
            history=history,
            is_async=is_async_worker,
            has_around=has_around,
        )
        worker = worker_class(repositories[name], handler, session=sessions, **shared_options | queue_options)
        worker.settings.total = total
        worker.settings.priority = priorities.get(name, 0)
        workers.append(worker)
    return worker_class.combine(workers)


def _check_concurrency(tasks: Catalog, concurrency: Any, queues: list[str], *, has_total: bool) -> dict[str, Any]:
    """Return the concurrency of each queue. This checks the names of the queues, and `Worker` checks the numbers."""
    if concurrency is None:
        concurrency = {}
    elif not isinstance(concurrency, Mapping):
        concurrency = dict.fromkeys(queues, concurrency)
    for name in concurrency:
        tasks.check_queue(name, "concurrency")
    default = HIGHEST_CONCURRENCY if has_total else 1
    return {**dict.fromkeys(queues, default), **concurrency}


def _check_sharing(tasks: Catalog, total: Any, priorities: Any) -> tuple[TotalConcurrency | None, dict[str, int]]:
    """Check and return `total_concurrency` and `priorities`, with which queues share their threads."""
    if total is not None:
        total = TotalConcurrency(check_int("total_concurrency", total, at_least=1, at_most=HIGHEST_CONCURRENCY))
    if priorities is None:
        return total, {}
    if not isinstance(priorities, Mapping):
        raise InvalidType.of("priorities", priorities, "a dict by queue, such as {'urgent': 1, 'bulk': -1}")
    if total is None:
        raise InvalidInput(
            "priorities", "expected queues that share threads, but each queue has its own. Add total_concurrency="
        )
    return total, {
        tasks.check_queue(name, "priorities"): check_int("priorities", priority, at_least=-1000, at_most=1000)
        for name, priority in priorities.items()
    }
