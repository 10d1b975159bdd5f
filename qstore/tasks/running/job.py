"""`CallJob`: a worker's delivery of one call, from the checks before its start to its outcome."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Never

from sqlalchemy.exc import SQLAlchemyError
from typing_extensions import override

from qstore.backends.checkouts import Use, used_for
from qstore.backends.database.errors import in_one_line
from qstore.calls.cancelling import wake_for_undos
from qstore.calls.deadlines import longest_delay
from qstore.calls.ending import end_calls, forget_postponements
from qstore.calls.steps import Steps
from qstore.calls.steps.runs import Runs
from qstore.calls.steps.undos import marker_of
from qstore.calls.stored import StoredCall, postponement_key
from qstore.calls.stores import CallStores
from qstore.errors import InvalidInput, QstoreError, StoreBusy, short_repr
from qstore.queues.cancelling import STUB
from qstore.tasks.current import CurrentMessage
from qstore.tasks.defining.task import Catalog
from qstore.tasks.running.admission import Admission
from qstore.tasks.running.call import RunningCall, check_latest, check_ready, current_call, end_dropped, message_of
from qstore.tasks.running.early_polls import EarlyPolls
from qstore.tasks.running.renamed import OrderAcrossNames
from qstore.tasks.running.unique_keys import UniqueKeys
from qstore.tasks.steps.interruptions import Park
from qstore.worker import MessageOptions, Reject, Retry
from qstore.worker.deciding import SUCCEEDED, UNFINISHED, Outcome, Write, decide
from qstore.worker.handler import (
    run_on_loop,
    session_of_attempt,
)
from qstore.worker.job import DeliveryStatus, GetSession, Job, WriteWithLease
from qstore.worker.logs import log
from qstore.worker.message import Message
from qstore.worker.outcomes import Crashed, Dropped, Interrupted, LeaseLost, is_retried
from qstore.worker.rules import Rules
from qstore.worker.runtime import Runtime

POSTPONEMENT, LONGEST_POSTPONEMENT = 5, 3600
"""Seconds for which a call that this worker cannot run is left to other workers: each time, and in all."""

POSTPONEMENT_KEY_LIFETIME = 30 * 86400

STORE_ERRORS = (QstoreError, SQLAlchemyError)

UNKNOWN_TASK = MessageOptions(max_attempts=None)
"""The options for a call of an unknown task. Only a worker that has the task knows its `max_attempts`."""

NO_KIND = 'expected a message such as {"kind": "name of a task", "data": {…}}, found one without a kind'


class WorkerQueue(NamedTuple):
    """The parts that the calls of one queue share in a worker. `stores` are on the worker's engine."""

    name: str
    tasks: Catalog
    stores: CallStores
    admission: Admission
    keys: UniqueKeys
    order: OrderAcrossNames
    early_polls: EarlyPolls
    history: float | None
    """Seconds for which successes are kept: the worker's option `history`."""
    is_async: bool
    has_around: bool


class CallJob(Job):
    """Runs the call in a message, and adds the rules of steps, deadlines and results to its outcome."""

    _call: RunningCall | None = None
    """The latest run, until the attempt has ended."""
    _longest_delay = math.inf
    """The most seconds by which a retry is delayed, because the call's deadline passes then."""

    def __init__(self, queue: WorkerQueue, message: Message, rules: Rules) -> None:
        columns = {"group": message.group, "attempts": message.attempt, "enqueued_at": message.enqueued_at}
        stored = StoredCall.of(queue.name, message.id, message.payload, **columns)
        task = None if stored is None else queue.tasks.lookup(stored.task)
        super().__init__(message, rules.replaced(UNKNOWN_TASK if task is None else task.message_options))
        self._queue, self._stores, self._stored = queue, queue.stores, stored
        self.name, self.ref = f"the task {message.kind}", message.kind and f"{queue.name}:{message.id}"
        if stored is not None:
            self.sent_at, self.arguments = stored.sent_at, stored.kept_arguments if queue.history else None

    @override
    def recount(self) -> None:
        """Leave out the attempts before the latest step."""
        if (call := self._stored) is not None and not self.rules.atomic:
            with used_for(Use.QSTORE), self._before_task(call):
                if self._stores.activity.has_calls():
                    self.counted_attempt -= Steps(self._stores).uncounted_attempts(call.queue, call.id, call.attempts)

    @override
    @contextmanager
    def surround(self, delivery: DeliveryStatus, write_with_lease: WriteWithLease) -> Iterator[None]:
        if (stored := self._stored) is None:
            raise Reject(NO_KIND)
        queue, free_slots = self._queue, None
        had_steps = stored.started_at is not None or (self._call is not None and self._call.has_steps)
        with used_for(Use.QSTORE):
            time_left = self._check_ready(stored) if stored.has_conditions else math.inf
            call = self._call = self._read(delivery, stored)
            if call.task.former_names and (others := call.task._other_groups(stored.group)):
                with self._before_task(stored):
                    queue.order.check(stored, others)
        try:
            if call.task.limits or stored.has_conditions or had_steps:
                with used_for(Use.QSTORE), self._before_task(stored):
                    if call.task.limits:
                        queue.keys.check(stored)  # a postponement must not use up a rate
                        free_slots = queue.admission.enter(call.task, stored, time_left, write_with_lease)
                        check_latest(self._stores, stored)  # a newer call can have had the slot since the first check
                    queue.keys.free(stored)  # so the task sees the changes of each skipped sender
                    self._resume(delivery, call)
                    if had_steps and self._stores.activity.has_calls():
                        call.has_undos = marker_of(self._stores, stored) is not None
            with call.as_current(is_async=queue.is_async):
                yield
        except (Exception, Interrupted, BaseExceptionGroup) as error:
            with suppress(*STORE_ERRORS), used_for(Use.QSTORE):
                self._longest_delay = longest_delay(self._stores, stored)
                forget_postponements(self._stores, [stored])
            queue.admission.park_after_shutdown(call.task, stored, error)
            raise
        finally:
            if free_slots is not None:
                with suppress(*STORE_ERRORS), used_for(Use.QSTORE):  # after an error, the slot ends with the lease
                    free_slots()

    @override
    def call(self, get_session: GetSession | None, context: object) -> Any:
        call, is_async = current_call.get(), self._queue.is_async
        first = context if call.task.parameters.takes_context else None
        if is_async and not call.task.is_async:
            value = _run_in_thread(call, first)
        else:
            value = call.run(get_session() if get_session and call.task.parameters.takes_session else first)
        if call.task.keep_result is None:
            return value
        if is_async:
            return _keep_result(call, value)
        call.keep_result(value)
        return None

    @override
    def outcome(self, delivery: DeliveryStatus, error: BaseException | None) -> Outcome:
        call = self._call
        if error is None:
            if call is None or not (call.has_steps or call.task.keep_result is not None):
                return SUCCEEDED
            return Outcome("succeeded", writes=(self._write(call.succeed),))
        if self._stored is None and self.message.payload == STUB:  # its expired lease is no crash of a call
            return Outcome("dropped")
        steps, rules = None if call is None else call.step_log, self.rules
        # After a step has run as a cleanup, `retry_on=()` also forbids the retry after a timeout or a database error.
        is_strict = steps is not None and steps.errors.cleanup is not None and rules.retry_on == ()
        may_retry = isinstance(error, Retry) if is_strict else is_retried(error, rules.retry_on)
        may_retry = (may_retry or delivery.has_store_failed) and not (steps is not None and steps.is_final)
        if steps is not None and steps.retries_step:
            rules = replace(rules, max_attempts=None)
        outcome = decide(error, rules, self.counted_attempt, may_retry=may_retry)
        return outcome._replace(
            delay=min(outcome.delay, self._longest_delay),
            writes=(*outcome.writes, *map(self._write, self._changes(outcome, delivery.duration))),
            warning=None if steps is None else steps.warning(is_dead=outcome.kind == "dead"),
        )

    @override
    def end(self, stored: Outcome | None, runtime: Runtime) -> None:
        """Ask for an early poll, call `on_failure` of the middleware, and free the run, which refers to this job."""
        if stored is None or stored.kind in ("succeeded", "dead", "dropped"):
            self._queue.early_polls.request(self._queue.name)
        elif isinstance(stored.error, Park) and stored.error.has_dependencies:  # they can have ended meanwhile
            self._queue.early_polls.request(self._queue.name, has_dependencies=True)
        call, self._call, context = self._call, None, None
        if call is not None:
            context, call.context = call.context, None
        if stored and stored.kind in ("failed", "dead") and stored.error is not None and self._queue.tasks.middleware:
            message = self._message_without_run(stored.error) if call is None or context is None else call.message
            report = partial(self._on_failure, runtime, message, stored.error, is_dead=stored.kind == "dead")
            runtime.run_in(copy_context() if context is None else context, report)

    def _changes(self, outcome: Outcome, duration: float) -> Iterator[Callable[[CallStores], None]]:
        """Yield the changes of the call's other rows, for an outcome other than a success."""
        if (stored := self._stored) is None:
            return
        if isinstance(outcome.error, Dropped):
            unstarted = replace(stored, attempts=stored.attempts - 1)
            yield partial(end_dropped, calls=[unstarted], error=outcome.error)
            return
        if self._call is not None and self._call.has_steps:
            uncounted = self.earlier_runs + duration if outcome.kind == "postponed" else 0
            yield lambda stores: Runs(stores).save(stored, duration, uncounted)
        if outcome.kind == "dead":
            yield partial(end_calls, calls=[stored], ending="dead")
        if self._call is not None and self._call.step_log is not None:
            yield partial(_wake_if, self._call.step_log.undos.is_newly_cancelled, stored)
        elif self._call is None and stored.started_at is not None:
            has_crashed = outcome.kind == "dead" and outcome.reason == UNFINISHED
            if has_crashed or isinstance(outcome.error, Park):
                yield partial(_wake_if, partial(_has_unnoticed_cancellation, stored), stored)

    def _write(self, change: Callable[[CallStores], None]) -> Write:
        return lambda join: change(self._stores.joined(join))

    def _on_failure(self, runtime: Runtime, message: CurrentMessage, error: BaseException, *, is_dead: bool) -> None:
        session_of_attempt.set(None)  # the session has ended, or belongs to a task that hangs
        for each in self._queue.tasks.middleware:
            try:
                runtime.call_hook(partial(each.on_failure, message, error, is_dead=is_dead))
            except (Exception, SystemExit) as failure:  # noqa: BLE001  it is logged
                log(logging.ERROR, "on_failure raised an exception for %s", message.ref, error=failure)

    def _message_without_run(self, error: BaseException) -> CurrentMessage:
        """Return the `CurrentMessage` of a call that has failed before its task started, as after a crash."""
        queue, message, most = self._queue, self.message, self.rules.max_attempts
        if (stored := self._stored) is None:
            return CurrentMessage(message.id, queue.name, "", message.group, message.attempt, True, None, {})
        if isinstance(error, Crashed):
            stored = replace(stored, attempts=stored.attempts - 1)
        try:
            call = RunningCall.read(queue.tasks, self._stores, stored, most, is_async=queue.is_async, has_around=True)
        except InvalidInput:
            return message_of(stored, stored.task, most)
        return call.message

    def _check_ready(self, call: StoredCall) -> float:
        with self._before_task(call):
            return check_ready(self._stores, call)

    def _read(self, delivery: DeliveryStatus, stored: StoredCall) -> RunningCall:
        """Decode a call for this run. Raises Retry or Reject if this worker cannot run it."""
        queue, most = self._queue, self.rules.max_attempts
        try:
            call = RunningCall.read(
                queue.tasks, self._stores, stored, most, is_async=queue.is_async, has_around=queue.has_around
            )
        except InvalidInput as error:
            self._postpone(stored, error, was_run=self.message.previous_lease_expired)
        call.is_atomic, call.history = self.rules.atomic, queue.history
        call.message._attach(self, delivery)
        return call

    def _resume(self, delivery: DeliveryStatus, call: RunningCall) -> None:
        """After a sleep or wait, count the earlier runs as duration, and the pauses as neither that nor waiting."""
        if (stored := call.stored).started_at is not None:
            paused = max(self._stores.now() - stored.started_at - stored.run_time - delivery.duration, 0)
            self.earlier_runs, self.sent_at = stored.run_time, stored.sent_at and stored.sent_at + paused
            call.has_steps = True  # also if this run ends before its first step

    @contextmanager
    def _before_task(self, call: StoredCall) -> Iterator[None]:
        """Turn a database error into a postponement: the task has not run, so it must not lose an attempt."""
        try:
            yield
        except LeaseLost:
            raise
        except StoreBusy as error:
            raise Retry(1, count=False) from error
        except STORE_ERRORS as error:
            text = "message %d of the queue %s is postponed, because the store has failed before its task %s began: %s"
            log(logging.WARNING, text, call.id, call.queue, short_repr(call.task), in_one_line(error))
            raise Retry(POSTPONEMENT, count=False) from error

    def _postpone(self, call: StoredCall, error: InvalidInput, *, was_run: bool) -> Never:
        """Leave a call to a worker with newer code. After an hour of postponements, make it a dead letter.

        `was_run`: another worker has run the call and crashed, so the hour begins again.
        """
        key, localkv = postponement_key(call.ref), self._stores.localkv
        with suppress(*STORE_ERRORS):  # the next delivery notes the time
            now = localkv.now()
            if was_run or (first := localkv.get(key)) is None:
                localkv.put(key, repr(now).encode(), ttl=POSTPONEMENT_KEY_LIFETIME)
            elif now >= float(first) + LONGEST_POSTPONEMENT:
                raise Reject(f"no worker could run the task {short_repr(call.task)} for an hour: {error}") from error
        _warn(call, error)
        raise Retry(POSTPONEMENT, count=False) from error


def _wake_if(is_cancelled: Callable[[CallStores], bool], call: StoredCall, stores: CallStores) -> None:
    """Make a call due for its undos. `cancel` could not do that while a worker had the message."""
    if is_cancelled(stores):
        wake_for_undos(stores, call.queue, [call.id])


def _has_unnoticed_cancellation(call: StoredCall, stores: CallStores) -> bool:
    marker = marker_of(stores, call)
    return marker is not None and marker.kind == "cancelling" and marker.result is None


def _warn(call: StoredCall, error: Exception) -> None:
    text = "message %d of the queue %s is postponed, because this worker cannot run its task %s: %s"
    log(logging.WARNING, text, call.id, call.queue, short_repr(call.task), error)


async def _keep_result(call: RunningCall, value: Awaitable[object]) -> None:
    call.keep_result(await value)


def _run_on(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine on the loop of another thread. If this thread runs a loop of its own, leave it to the caller."""
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return coroutine
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


async def _run_in_thread(call: RunningCall, first: object) -> Any:
    """Run a sync task in a daemon thread of its own.

    An executor would limit the concurrency, and a task that hangs in it would block the exit of the process.
    """
    result: Future[Any] = Future()
    result.set_running_or_notify_cancel()
    errors: list[BaseException] = []  # in the Future, an error would form a cycle that keeps the task's variables
    loop = asyncio.get_running_loop()

    def run() -> None:
        run_on_loop.set(partial(_run_on, loop))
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
        delivery = call.message._attached_delivery()
        if delivery is not None and delivery.is_cancelled:  # its group waits as long as the thread runs
            await asyncio.wait([asyncio.wrap_future(result)], timeout=max(0, delivery.ends_at - time.monotonic()))
        raise
    if errors:
        raise errors.pop()
    return value
