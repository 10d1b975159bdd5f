"""Creates the worker of tasks: a `Worker` for each queue, whose handler calls the task of each message."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from qstore.backends.aio.binds import is_async
from qstore.calls.stores import CallStores
from qstore.common.validation import check_int, check_list, seconds
from qstore.errors import InvalidInput, InvalidType
from qstore.tasks.defining.task import Catalog
from qstore.tasks.running.handler import TaskHandler
from qstore.tasks.running.waking import Waker
from qstore.tasks.schedules.in_code import Schedules
from qstore.worker import AsyncWorker, Worker
from qstore.worker.settings import HIGHEST_CONCURRENCY, TotalConcurrency, check_callbacks, check_periodic, new_worker_id

HISTORY = 86400
"""Seconds for which the activity store keeps the successes of tasks."""

NO_ENGINE = (
    "expected sessions that know their engine by now. With Flask, create the worker in `with app.app_context():`, and"
    " pass `around=lambda message: app.app_context()`, so that each task has a context too"
)


def create_worker(schedules: Schedules, sessions: Any, queues: Any, concurrency: Any, options: dict[str, Any]) -> Any:
    """Check the arguments of `Tasks.worker`, and return the worker."""
    tasks = schedules.tasks
    makes_sessions = callable(sessions) and (hasattr(sessions, "class_") or hasattr(sessions, "session_factory"))
    if not makes_sessions:
        raise InvalidType.of("sessions", sessions, "a sessionmaker, an async_sessionmaker or a scoped session")
    if "session" in options:
        raise InvalidType("session", "a worker of tasks has no such argument. It uses its first argument, `sessions`")
    awaited = is_async(sessions)
    has_around = options.get("around") is not None
    check_callbacks(options, awaited=awaited)
    given = tasks.all_queues if queues is None else check_list("queues", queues, "names of queues")
    if not (names := list(dict.fromkeys(tasks.check_queue(name, "queues") for name in given))):
        raise InvalidInput("queues", f"expected some of {', '.join(tasks.all_queues)}, found none")
    total, priorities = _check_sharing(tasks, options.pop("total_concurrency", None), options.pop("priorities", None))
    if not isinstance(concurrency, Mapping):
        concurrency = {} if concurrency is None else dict.fromkeys(names, concurrency)
    for name in concurrency:
        tasks.check_queue(name, "concurrency")
    concurrency = {**dict.fromkeys(names, 1 if total is None else HIGHEST_CONCURRENCY), **concurrency}
    for task in tasks.registered.values():
        if task.queue in names and (reason := task.session_mismatch(is_async=awaited)):
            raise InvalidInput("sessions", f"{reason}, or leave its queue {task.queue!r} to another worker (queues=)")
        if task.queue in names and task.parameters.takes_context and not has_around:
            raise task.missing_around()
    shared = {"history": HISTORY, **options}
    if shared.get("worker_id") is None:
        shared["worker_id"] = new_worker_id()
    waker = Waker(tasks)
    periodic = check_periodic(shared.pop("periodic", ()))
    factory = getattr(sessions, "session_factory", sessions)
    kind: Any = AsyncWorker if awaited else Worker
    try:
        repositories, localkv = (
            {name: tasks.repository(factory, name) for name in tasks.all_queues},
            tasks.localkv(factory),
        )
    except RuntimeError as error:  # as Flask-SQLAlchemy raises
        raise InvalidInput("sessions", NO_ENGINE) from error
    stores = CallStores(tasks.all_queues, repositories.__getitem__, lambda: localkv)
    workers = []
    history = None if shared["history"] is None else seconds("history", shared["history"])
    for name in names:
        own = {"concurrency": concurrency[name], "periodic": schedules.periodic(name)}
        handler = TaskHandler(
            schedules, name, stores, localkv, waker, periodic, history=history, is_async=awaited, has_around=has_around
        )
        workers.append(worker := kind(repositories[name], handler, session=sessions, **shared | own))
        worker.settings.total, worker.settings.priority = total, priorities.get(name, 0)
    return kind.combine(workers)


def _check_sharing(tasks: Catalog, total: Any, priorities: Any) -> tuple[TotalConcurrency | None, dict[str, int]]:
    """Check `total_concurrency` and `priorities`."""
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
