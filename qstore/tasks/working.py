"""The worker of tasks: a `Worker` for each queue, whose handler calls the task of each message."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import copy_context
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Never

from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.util import await_only, greenlet_spawn

from qstore.backends.aio.binds import is_async
from qstore.errors import InvalidInput, InvalidType, QstoreError, StoreBusy, short_repr
from qstore.tasks.calls import Call, current_call, fields_of, id_of, read_call
from qstore.validation import check_list
from qstore.worker import AsyncWorker, MessageOptions, Reject, Retry, Worker
from qstore.worker.arguments import check_callbacks, check_periodic, new_worker_id
from qstore.worker.reports import log
from qstore.worker.rules import check_options

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

POSTPONEMENT, LONGEST_POSTPONEMENT = 5, 3600
"""Seconds for which a message waits for a worker that can read it: each time, and in all."""

POSTPONEMENT_KEY_LIFETIME = 30 * 86400

HISTORY = 86400
"""Seconds for which the activity store keeps the successes of tasks."""

STORE_ERRORS = (QstoreError, SQLAlchemyError)

UNKNOWN_TASK = MessageOptions(max_attempts=None)
"""Only a worker that has the task knows how many attempts it may take."""

NO_KIND = 'expected a message such as {"kind": "name of a task", "data": {…}}, found one without a kind'

NO_ENGINE = (
    "expected sessions that know their engine by now. With Flask, create the worker in `with app.app_context():`, and"
    " pass `around=lambda message: app.app_context()`, so that each task has a context too"
)


def create_worker(tasks: Tasks, sessions: Any, queues: Any, concurrency: Any, options: dict[str, Any]) -> Any:
    """Check the arguments of `Tasks.worker`, and return the worker."""
    makes_sessions = callable(sessions) and (hasattr(sessions, "class_") or hasattr(sessions, "session_factory"))
    if not makes_sessions:
        raise InvalidType.of("sessions", sessions, "a sessionmaker, an async_sessionmaker or a scoped session")
    if "session" in options:
        raise InvalidType("session", "a worker of tasks has no such argument. It uses its first argument, `sessions`")
    awaited = is_async(sessions)
    check_callbacks(options, awaited=awaited)
    given = tasks.all_queues if queues is None else check_list("queues", queues, "names of queues")
    if not (names := list(dict.fromkeys(tasks.check_queue(name, "queues") for name in given))):
        raise InvalidInput("queues", f"expected some of {', '.join(tasks.all_queues)}, found none")
    if not isinstance(concurrency, Mapping):
        concurrency = dict.fromkeys(names, concurrency)
    for name in concurrency:
        tasks.check_queue(name, "concurrency")
    for task in tasks.registered.values():
        if task.queue in names and (reason := task.why_unfit(is_async=awaited)):
            raise InvalidInput("sessions", f"{reason}, or leave its queue {task.queue!r} to another worker (queues=)")
    shared = {"history": HISTORY, **options}
    if shared.get("worker_id") is None:
        shared["worker_id"] = new_worker_id()
    periodic = list(check_periodic(shared.pop("periodic", ())))
    workers = []
    for name in names:
        each = {**shared, "concurrency": concurrency.get(name, 1), "periodic": tasks.schedules.periodic(name)}
        workers.append(_QueueOfTasks(tasks, name, sessions, each).worker)
        workers[-1].settings.shared_periodic = periodic
    return type(workers[0]).combine(workers)


class _QueueOfTasks:
    """The worker for one queue."""

    def __init__(self, tasks: Tasks, name: str, sessions: Any, options: dict[str, Any]) -> None:
        self._tasks, self._name, self._is_async = tasks, name, is_async(sessions)
        self._around, self._options_for = options.get("around"), options.get("options_for")
        factory = getattr(sessions, "session_factory", sessions)
        try:
            queue, self._localkv = tasks.repository(factory, name), tasks.localkv(factory)
        except RuntimeError as error:  # as Flask-SQLAlchemy raises
            raise InvalidInput("sessions", NO_ENGINE) from error
        kind: Any = AsyncWorker if self._is_async else Worker
        handler, around = (
            (self._await_task, self._surround_async) if self._is_async else (self._call_task, self._surround)
        )
        self.worker = kind(
            queue, handler, session=sessions, **options | {"options_for": self._options_of, "around": around}
        )
        self.worker.settings.knows, self.worker.settings.label = self._known, "tasks"

    def _known(self) -> tuple[list[str], list[str]]:
        """Return the tasks that the worker can run, also those of other queues, and the schedules of its queue."""
        tasks, schedules = self._tasks.registered.copy(), self._tasks.schedules.registered.copy()
        return (
            [name for name, task in tasks.items() if not task.why_unfit(is_async=self._is_async)],
            [name for name, each in schedules.items() if each.task.queue == self._name],
        )

    def _options_of(self, message: Any) -> MessageOptions:
        fields = fields_of(message)
        task = None if fields is None else self._tasks.registered.get(fields["kind"])
        own = UNKNOWN_TASK if task is None else task.message_options
        return own if self._options_for is None else {**self._given_options(message, logs=True), **own}

    def _given_options(self, message: Any, *, logs: bool) -> MessageOptions:
        """Call the application's `options_for`. If it fails, the options of the task still apply."""
        if self._options_for is None:
            return {}
        try:
            options: MessageOptions = self._options_for(message)
            check_options(options)
        except (Exception, SystemExit) as error:  # noqa: BLE001  it is logged when the message is claimed
            if logs:
                text = "options_for failed. Using the settings of the task and the worker: %r"
                log(logging.ERROR, text, error, error=error)
            return {}
        return options

    def _call_task(self, session: Any, _message: Any) -> Any:
        return current_call.get().run(session)

    async def _await_task(self, session: Any, _message: Any) -> Any:
        call = current_call.get()
        if call.task.is_async:
            return await call.run(session)
        return await asyncio.wrap_future(_run_in_thread(call))

    @contextmanager
    def _surround(self, message: Any) -> Iterator[None]:
        call = self._prepare(message)
        try:
            with call.as_current(), nullcontext() if self._around is None else self._around(message):
                yield
        except Exception:
            self._forget_postponement(message)
            raise

    @asynccontextmanager
    async def _surround_async(self, message: Any) -> AsyncIterator[None]:
        call = await greenlet_spawn(self._prepare, message)
        try:
            async with AsyncExitStack() as stack:
                stack.enter_context(call.as_current())
                around: Any = nullcontext() if self._around is None else self._around(message)
                if hasattr(around, "__aenter__"):
                    await stack.enter_async_context(around)
                else:
                    stack.enter_context(around)
                yield
        except Exception:
            await greenlet_spawn(self._forget_postponement, message)
            raise

    def _prepare(self, message: Any) -> Call:
        """Read the call, and free its unique key. Raises Retry or Reject if the task must not run."""
        if (fields := fields_of(message)) is None:
            raise Reject(NO_KIND)
        options = self._given_options(message, logs=False)
        try:
            call = read_call(
                self._tasks,
                self._name,
                message,
                fields,
                attempt=message.attempt,
                max_attempts=options.get("max_attempts", self.worker.settings.max_attempts),
                is_async=self._is_async,
            )
        except InvalidInput as error:
            self._postpone(message, fields["kind"], error)
        if isinstance(key := fields.get("unique"), str) and key.startswith("qstore:unique:"):
            try:  # this waits for senders that have skipped a message, so that the task sees their changes
                _result(self._localkv.delete(key, if_value=b"%d" % id_of(message)))
            except StoreBusy as error:
                raise Retry(1, count=False) from error
            except STORE_ERRORS as error:  # the task has not run, so this must not use up its attempts
                self._warn(message, call.task.name, error)
                raise Retry(POSTPONEMENT, count=False) from error
        return call

    def _postpone(self, message: Any, kind: str, error: InvalidInput) -> Never:
        """Leave a message to a worker with newer code, for an hour."""
        key, localkv = self._postponement_key(message), self._localkv
        try:
            now = _result(localkv.now())
            if (first := _result(localkv.get(key))) is None:
                _result(localkv.put(key, repr(now).encode(), ttl=POSTPONEMENT_KEY_LIFETIME, if_not_exists=True))
            elif now >= float(first) + LONGEST_POSTPONEMENT:
                _result(localkv.delete(key))
                raise Reject(f"no worker could run the task {short_repr(kind)} for an hour: {error}") from error
        except STORE_ERRORS:
            pass  # the next delivery notes the time
        self._warn(message, kind, error)
        raise Retry(POSTPONEMENT, count=False) from error

    def _warn(self, message: Any, kind: str, error: Exception) -> None:
        text = "message %d of the queue %s is postponed, because this worker cannot run its task %s: %s"
        log(logging.WARNING, text, id_of(message), self._name, short_repr(kind), error)

    def _forget_postponement(self, message: Any) -> None:
        """After a failure: if the message becomes a dead letter, its redrive begins a new hour."""
        with suppress(*STORE_ERRORS):
            if _result(self._localkv.exists(key := self._postponement_key(message))):
                _result(self._localkv.delete(key))

    def _postponement_key(self, message: Any) -> str:
        return f"qstore:postponed:{self._name}:{id_of(message)}"


def _run_in_thread(call: Call) -> Future[Any]:
    """Start a sync task. An executor would limit the concurrency, and a task that hangs would block the exit."""
    result: Future[Any] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call.run(None))
        except BaseException as error:  # noqa: BLE001  the handler raises it
            result.set_exception(error)

    threading.Thread(target=copy_context().run, args=(run,), name="qstore-task", daemon=True).start()
    return result


def _result(value: Any) -> Any:
    """Return the result of a repository's call. An async worker runs this in a greenlet."""
    return await_only(value) if isawaitable(value) else value
