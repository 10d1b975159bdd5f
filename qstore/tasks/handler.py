"""The handler of a worker of tasks: it reads the call in each message, and runs it."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Never

from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.util import await_only
from typing_extensions import override

from qstore.backends.postgresql.checkouts import Use, used_for
from qstore.calls.stored import fields_of, kept_arguments, time_in, unique_key_in
from qstore.errors import InvalidInput, QstoreError, StoreBusy, short_repr
from qstore.queues.cancelling import STUB
from qstore.tasks import endings
from qstore.tasks.current import Call, current_call, read_call
from qstore.tasks.gate import Gate
from qstore.tasks.parking import Stores
from qstore.tasks.waking import Waker
from qstore.worker import MessageOptions, Reject, Retry
from qstore.worker.delivery import Delivery, Message, Rules
from qstore.worker.events import log
from qstore.worker.handler import GetSession, Handler, Known, PeriodicFunction, loop_of_thread
from qstore.worker.outcomes import Dropped, LeaseLost
from qstore.worker.store.leases import Leases

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

POSTPONEMENT, LONGEST_POSTPONEMENT = 5, 3600
"""Seconds for which a message waits for a worker that can read it: each time, and in all."""

POSTPONEMENT_KEY_LIFETIME = 30 * 86400

STORE_ERRORS = (QstoreError, SQLAlchemyError)

UNKNOWN_TASK = MessageOptions(max_attempts=None)
"""Only a worker that has the task knows how many attempts it may take."""

NO_KIND = 'expected a message such as {"kind": "name of a task", "data": {…}}, found one without a kind'


class TaskHandler(Handler):
    """Calls the tasks of one queue. `stores` and `localkv`: those on the worker's engine."""

    label = "tasks"
    can_report_later = True

    def __init__(
        self,
        tasks: Tasks,
        queue: str,
        stores: Stores,
        localkv: Any,
        watch: Waker,
        periodic: Sequence[PeriodicFunction],
        *,
        is_async: bool,
        has_around: bool,
    ) -> None:
        self._tasks, self._queue, self.localkv, self._is_async = tasks, queue, localkv, is_async
        self._stores, self._repository, self._watch = stores, stores.queue(queue), watch
        self._gate = Gate(stores, queue, watch, _result)
        self.shared_periodic, self._has_around = periodic, has_around

    @override
    def known(self) -> Known:
        """Return the tasks that the worker can run, also those of other queues, and the schedules of its queue."""
        tasks, schedules = self._tasks.registered.copy(), self._tasks.schedules.registered.copy()
        fit = [task for task in tasks.values() if not task.why_unfit(is_async=self._is_async)]
        return Known(
            [name for task in fit for name in (task.name, *task.former_names)],
            [name for name, each in schedules.items() if each.task.queue == self._queue],
        )

    @override
    def begin_run(self, look_again: Callable[[], None]) -> None:
        self._watch.on_woken[self._queue] = look_again

    @override
    def wake_for_drain(self, engine: Engine) -> bool:
        return self._watch.look(engine)

    @override
    def warnings(self) -> list[str]:
        return [f"a task cannot be sent: {problem}" for problem in self._tasks.problems()]

    @override
    def name_of(self, message: Message) -> str:
        return f"the task {message.kind}"

    @override
    def arguments_of(self, message: Message) -> str | None:
        return kept_arguments(fields_of(message.payload) or {})

    @override
    def sent_at(self, message: Message) -> float | None:
        return message.enqueued_at if message.group is None else time_in(fields_of(message.payload) or {}, "sent_at")

    @override
    def can_be_atomic(self, *, by_default: bool) -> bool:
        return any(task.message_options.get("atomic", by_default) for task in self._tasks.registered.copy().values())

    @override
    def rules_for(self, message: Message, rules: Rules) -> Rules:
        fields = fields_of(message.payload)
        task = None if fields is None else self._tasks.lookup(fields["kind"])
        return rules.replaced(UNKNOWN_TASK if task is None else task.message_options)

    @override
    @contextmanager
    def surround(self, delivery: Delivery, leases: Leases) -> Iterator[None]:
        message, leave = delivery.message, None
        try:
            with used_for(Use.QSTORE):
                call = self._read(delivery)
                if call.task.limit is not None or "after" in message.payload or "unique" in message.payload:
                    with self._before_task(message):
                        if "after" in message.payload:
                            self._gate.wait_for_others(delivery)
                        leave = self._gate.enter(delivery, leases)
                        self._free_key(message)
            try:
                with call.as_current():
                    yield
            except Exception:
                self._forget_postponement(message)
                raise
        finally:
            if leave is not None:
                with suppress(*STORE_ERRORS), used_for(Use.QSTORE):  # then the place ends with the lease
                    leave()

    @override
    def call(self, delivery: Delivery, get_session: GetSession | None, context: object) -> Any:
        call = current_call.get()
        first = context if call.task.parameters.takes_context else None
        if self._is_async and not call.task.is_async:
            value = _run_in_thread(call, first, delivery)
        else:
            value = call.run(get_session() if get_session and call.task.parameters.takes_session else first)
        if call.task.keep_result is None:
            return value
        if self._is_async:
            return self._keep_when_done(call, delivery, value)
        self._keep(call, delivery, value)
        return None

    async def _keep_when_done(self, call: Call, delivery: Delivery, value: Any) -> None:
        self._keep(call, delivery, await value)

    def _keep(self, call: Call, delivery: Delivery, value: Any) -> None:
        ended = self._ended(delivery.message, delivery.message.attempt)
        delivery.last_writes += (endings.with_result(ended, call.task, value, self._repository, self.localkv),)

    def _ended(self, message: Message, attempts: int) -> endings.Ended:
        return endings.Ended(self._queue, message.id, message.group, message.payload, attempts, self.sent_at(message))

    def _read(self, delivery: Delivery) -> Call:
        """Return the call in a message. Raises Retry, Reject or Dropped if the task must not run."""
        message = delivery.message
        if (fields := fields_of(message.payload)) is None:
            raise Dropped if message.payload == STUB else Reject(NO_KIND)
        if (deadline := time_in(fields, "expires_at")) is not None:
            with self._before_task(message):
                if _result(self.localkv.now()) > deadline and not self._has_steps(message):
                    self._free_key(message)
                    ended = self._ended(message, message.attempt - 1)
                    delivery.last_writes = (endings.expired(ended, self._repository),)
                    raise Dropped("expired")
        try:
            call = read_call(
                self._tasks,
                self._queue,
                fields,
                id=message.id,
                group=message.group,
                attempt=message.attempt,
                max_attempts=delivery.rules.max_attempts,
                sent_at=self.sent_at(message),
                is_async=self._is_async,
            )
            if call.task.parameters.takes_context and not self._has_around:
                raise call.task.without_context()
        except InvalidInput as error:
            self._postpone(message, fields["kind"], error)
        call.is_atomic, call.stores = delivery.rules.atomic, self._stores
        call.message._follow(delivery)
        return call

    def _has_steps(self, message: Message) -> bool:
        def look(stores: Stores) -> bool:
            return stores.activity.has_calls() and stores.steps.exist(self._queue, message.id)

        return bool(_result(self._stores.transaction(look)))

    def _free_key(self, message: Message) -> None:
        """Wait for senders that have skipped a message, so that the task sees their changes."""
        if key := unique_key_in(message.payload):
            _result(self.localkv.delete(key, if_value=b"%d" % message.id))

    @contextmanager
    def _before_task(self, message: Message) -> Iterator[None]:
        """The task has not run, so an error of the store must not use up its attempts."""
        try:
            yield
        except LeaseLost:
            raise
        except StoreBusy as error:
            raise Retry(1, count=False) from error
        except STORE_ERRORS as error:
            self._warn(message, message.payload["kind"], error)
            raise Retry(POSTPONEMENT, count=False) from error

    def _postpone(self, message: Message, kind: str, error: InvalidInput) -> Never:
        """Leave a message to a worker with newer code, for an hour."""
        key, localkv = self._postponement_key(message), self.localkv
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

    def _warn(self, message: Message, kind: str, error: Exception) -> None:
        text = "message %d of the queue %s is postponed, because this worker cannot run its task %s: %s"
        log(logging.WARNING, text, message.id, self._queue, short_repr(kind), error)

    def _forget_postponement(self, message: Message) -> None:
        """After a failure: if the message becomes a dead letter, its redrive begins a new hour."""
        with suppress(*STORE_ERRORS), used_for(Use.QSTORE):
            if _result(self.localkv.exists(key := self._postponement_key(message))):
                _result(self.localkv.delete(key))

    def _postponement_key(self, message: Message) -> str:
        return f"qstore:postponed:{self._queue}:{message.id}"


async def _run_in_thread(call: Call, first: object, delivery: Delivery) -> Any:
    """Run a sync task. An executor would limit the concurrency, and a task that hangs would block the exit."""
    result: Future[Any] = Future()
    result.set_running_or_notify_cancel()
    errors: list[BaseException] = []  # in the future, an error would form a cycle that keeps the task's variables
    loop = asyncio.get_running_loop()

    def run() -> None:
        loop_of_thread.set(loop)
        value = None
        try:
            value = call.run(first)
        except BaseException as error:  # noqa: BLE001  the handler raises it
            errors.append(error)
        result.set_result(value)

    threading.Thread(target=copy_context().run, args=(run,), name="qstore-task", daemon=True).start()
    try:
        value = await asyncio.wrap_future(result)
    except asyncio.CancelledError:
        if delivery.is_cancelled:  # its group waits as long as the thread runs
            await asyncio.wait([asyncio.wrap_future(result)], timeout=max(0, delivery.ends_at - time.monotonic()))
        raise
    if errors:
        raise errors.pop()
    return value


def _result(value: Any) -> Any:
    """Return the result of a repository's call. An async worker runs this in a greenlet."""
    return await_only(value) if isawaitable(value) else value
