"""One run of a call, from the check of its deadline and dependencies to its success, in a worker or `tasks.drain`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from qstore.calls.causes import BY_CANCEL, Cause
from qstore.calls.deadlines import until_deadline
from qstore.calls.dependencies import PARKED_FOR, Dependencies
from qstore.calls.ending import KEPT_FOR, end_calls
from qstore.calls.origins import Origin
from qstore.calls.readiness import readiness
from qstore.calls.steps import Steps
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores
from qstore.calls.superseding import newer_call
from qstore.errors import InvalidInput, short_repr
from qstore.tasks.current import CurrentMessage
from qstore.tasks.defining.task import Catalog, Task
from qstore.tasks.queues import TaskQueues
from qstore.tasks.sending.message import current_origin
from qstore.tasks.steps import StepMisuse
from qstore.tasks.steps.checkpoints import Checkpoints
from qstore.tasks.steps.interruptions import Park
from qstore.tasks.steps.log import StepLog
from qstore.worker.handler import current_session
from qstore.worker.outcomes import Dropped, Reject, Retry
from qstore.worker.rules import Rules, check_retry_delay
from qstore.worker.runtime import entered
from qstore.worker.sessions.base import sync_session
from qstore.worker.settings import Settings
from qstore.worker.stacks import current_runner

LOST_LIST = (
    "the call was sent with after=, but its list of calls is lost. A downgrade has dropped it, or an export of qstore"
    " 0.2.0 has left it out. When these calls have ended, redrive it: it then starts at once"
)


class CancelledBy(Dropped):
    """Cancels a call before its task starts, because of another call."""

    def __init__(self, cause: Cause, reason: str) -> None:
        super().__init__("cancelled", f"it has not started, because {reason}")
        self.cause = cause


def end_dropped(stores: CallStores, calls: list[StoredCall], error: Dropped) -> None:
    """End calls as cancelled or expired, as `error` says."""
    cause = error.cause if isinstance(error, CancelledBy) else BY_CANCEL
    end_calls(stores, calls, error.event or "expired", cause=cause)


def check_latest(stores: CallStores, call: StoredCall) -> None:
    """Raise Dropped if a newer call was sent with the same key and `replace=True`."""
    if (newer := newer_call(stores, call)) is not None:
        raise CancelledBy(Cause("newer call", newer), f"the call {newer} has newer arguments")


def check_ready(stores: CallStores, call: StoredCall, *, ignores_delay: bool = False) -> float:
    """Raise Dropped, Reject, Park or Retry unless a call may start now. Returns the seconds until its deadline."""
    found = readiness(stores, call)
    if found.state == "expired":
        raise Dropped("expired", "its deadline has passed")
    if (failure := found.failure) is not None:
        raise CancelledBy(Cause("dependency", f"{failure.queue}:{failure.id}"), str(failure))
    check_latest(stores, call)
    if found.state == "lost":
        raise Reject(LOST_LIST)
    if found.waits_for is not None:
        raise Park(stores, call, found.waits_for, until_deadline(PARKED_FOR, found.time_left))
    if call.has_dependencies:
        Dependencies(stores).remove(call.queue, call.id)
    if found.state == "delayed" and not ignores_delay:
        raise Retry(until_deadline(found.delay, found.time_left), count=False)
    return found.time_left


def message_of(call: StoredCall, task: str, max_attempts: int | None) -> CurrentMessage:
    """Return the `CurrentMessage` of a call, still without its arguments."""
    return CurrentMessage(
        id=call.id,
        queue=call.queue,
        kind=task,
        group=call.group,
        attempt=call.attempts,
        is_last_attempt=max_attempts is not None and call.attempts >= max_attempts,
        scheduled_for=call.scheduled_for,
        headers=call.headers,
        sent_at=None if call.sent_at is None else datetime.fromtimestamp(call.sent_at, UTC),
    )


@dataclass(slots=True)
class RunningCall:
    """A task with its arguments, in one run."""

    task: Task[..., Any]
    stored: StoredCall
    arguments: dict[str, Any]
    message: CurrentMessage
    stores: CallStores
    """The repositories on the worker's engine, or in the session of `tasks.drain`."""
    has_session: bool
    """False for a sync task of an async worker."""
    is_atomic: bool = True
    has_steps: bool = False
    """Whether this run or an earlier run has used steps."""
    has_undos: bool = False
    """Whether an earlier run has begun a step with an undo."""
    context: Context | None = None
    """The context variables that middleware has set, for `on_failure` in a worker."""
    commit_in_test: Callable[[], None] | None = None
    """Only in `tasks.drain`: ends the savepoint that stands for the task's transaction."""
    history: float | None = KEPT_FOR
    """Seconds for which the activity store keeps the call after its success."""
    step_log: StepLog | None = None
    _result: bytes | None = None

    @classmethod
    def read(
        cls,
        tasks: Catalog,
        stores: CallStores,
        call: StoredCall,
        max_attempts: int | None,
        *,
        is_async: bool,
        has_around: bool,
    ) -> RunningCall:
        """Decode a call. InvalidInput if this process cannot run it, but a later version perhaps can."""
        if (task := tasks.lookup(call.task)) is None:
            raise InvalidInput("kind", f"this process knows no task {short_repr(call.task)}. Import its module")
        if reason := task.session_mismatch(is_async=is_async):
            raise InvalidInput("kind", reason)
        message = message_of(call, task.name, task.message_options.get("max_attempts", max_attempts))
        message._set_arguments(arguments := task.parameters.decode(call.arguments, call.argument_types))
        if task.parameters.takes_context and not has_around:
            raise task.missing_around()
        return cls(task, call, arguments, message, stores, has_session=task.is_async or not is_async)

    def run(self, first: object) -> Any:
        """Call the function. `first`: its session or its context, if it takes one."""
        args, kwargs = self.task.parameters.for_call(first, self.arguments)
        if not self.has_session and (job := self.message._attached_job()) is not None:
            job.runner = current_runner(is_async=False)  # the task has a thread of its own
        if self.has_undos and (self.is_atomic or not self.has_session):
            found = f"the call has steps with undos, but the task {self.task.name} cannot run steps here"
            raise StepMisuse(f"{found}. It needs atomic=False, and a sync worker unless it is async")
        if self.is_atomic:
            return self.task.function(*args, **kwargs)
        if self.task.is_async:
            return self._run_async(partial(self.task.function, *args, **kwargs))
        if self.has_undos:
            self._resume_undos()
        try:
            return self.task.function(*args, **kwargs)
        except BaseException as error:
            if self.step_log is not None:
                self.step_log.task_error = error
            raise
        finally:
            if self.step_log is not None:
                self.step_log.finish()

    async def _run_async(self, function: Callable[[], Awaitable[Any]]) -> Any:
        if self.has_undos:
            await greenlet_spawn(self._resume_undos)
        try:
            return await function()
        except BaseException as error:
            if self.step_log is not None:
                self.step_log.task_error = error
            raise
        finally:
            if self.step_log is not None:
                await greenlet_spawn(self.step_log.finish)

    def _resume_undos(self) -> None:
        """Load the steps before the task starts: a cancelled call must not succeed by returning before its steps."""
        self.steps(sync_session(current_session())).undos.resume()

    @contextmanager
    def as_current(self, *, is_async: bool) -> Iterator[None]:
        """Let `current_message` return the message, and enter the middleware."""
        token, origin_token = current_call.set(self), current_origin.set(self._origin)
        try:
            if not (middleware := self.task.tasks.middleware):
                yield
                return
            with ExitStack() as stack:
                for each in middleware:
                    stack.enter_context(entered("around_run", each.around_run(self.message), is_async=is_async))
                if self.commit_in_test is None:
                    self.context = copy_context()
                yield
        finally:
            current_origin.reset(origin_token)
            current_call.reset(token)

    def _origin(self, target: TaskQueues) -> tuple[Origin, CallStores] | None:
        if target.stores.naming != self.task.tasks.stores.naming:  # there, the ref would name another call
            return None
        step = None if self.step_log is None else self.step_log.running
        can_have_steps = self.has_session and not self.is_atomic  # its first step may follow the send
        return Origin(self.stored.ref, (step or "") if can_have_steps else None), self.stores

    def steps(self, session: Session) -> StepLog:
        """Return the `StepLog` of this run. The first call creates it."""
        if self.step_log is None:
            clock = self.task.tasks.clock
            self.step_log = StepLog(
                Checkpoints(self.stored, self.message, session, self.stores, self._rules(), clock, self.commit_in_test),
                self.task._other_groups(self.stored.group),
                self.task.tasks._max_payload,
            )
            self.has_steps = True
        return self.step_log

    def _rules(self) -> Rules:
        if (job := self.message._attached_job()) is not None:
            return job.rules
        return Rules(Settings.max_attempts, check_retry_delay(0), Settings.timeout).replaced(self.task.message_options)

    def keep_result(self, value: object) -> None:
        """Encode the return value, so that the ack stores it. Raises Reject if it cannot be encoded."""
        try:
            self._result = self.stores.localkv._value(self.task.parameters.encode_result(value), "return")
        except InvalidInput as error:
            raise Reject(f"the result of {self.task.name} cannot be stored: {error}") from error

    def succeed(self, stores: CallStores, *, kept_for: float | None = None) -> None:
        """Record the success of the call, in the transaction that removes its message.

        `kept_for`: the seconds for which the record is kept if the task has no `keep_result`. Raises Retry if the
        call was cancelled, and has yet to run its undos.
        """
        if self.step_log is not None and self.step_log.undos.is_newly_cancelled(stores):
            raise Retry(0, count=False)
        has_rows = self.has_steps or self.commit_in_test is not None
        kept_for = self.task.keep_result or kept_for
        if self.step_log is not None and self.step_log.errors.unkept is not None:  # so that `tasks.steps` shows it
            Steps(stores).save(self.stored.queue, self.stored.id, self.step_log.errors.unkept)
        end_calls(
            stores,
            [self.stored],
            "succeeded",
            kept_for=kept_for,
            history=self.history,
            result=self._result,
            has_rows=has_rows,
        )


current_call: ContextVar[RunningCall] = ContextVar("qstore_call")


def current_message() -> CurrentMessage | None:
    """Return the message of the running call, with which a task can report its progress or stop early.

    Returns:
        The `CurrentMessage`, or `None` unless a worker or `tasks.drain` runs the task.

    Example:
        ```python
        @tasks.task
        def export(months: int) -> None:
            for month in range(months):
                if message := qstore.current_message():
                    message.raise_if_stopped()
                    message.report_progress(month, of=months)

        export.send(session, months=12)
        tasks.drain(session)
        ```
    """
    call = current_call.get(None)
    return None if call is None else call.message
