"""Durable steps in a task with `atomic=False`.

After a retry, a crash or a wait, the task runs again from its first line. A step that has ended is not run again.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, ParamSpec, TypeVar, overload

from sqlalchemy.util import await_only, greenlet_spawn

from qstore.errors import InvalidType, QstoreError
from qstore.tasks.running import current_call
from qstore.tasks.sent import AnyCall
from qstore.tasks.steps import LONGEST_NAME, NoSignal, StepLog, StepMisuse
from qstore.validation import Seconds, check_text, seconds
from qstore.worker.handler import current_session
from qstore.worker.sessions.base import sync_session

__all__ = ["NoSignal", "run", "run_async", "sleep", "sleep_async", "wait", "wait_async", "wait_for", "wait_for_async"]

P = ParamSpec("P")
R = TypeVar("R")


def run(name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a function, unless an earlier run of the task has finished the step of this name. Returns its result.

    The step ends with a commit of the task's session, which also stores the result. So its rows take effect exactly
    once, and everything else at least once. If the function raises an exception, the session is rolled back. If the
    task then begins another step, sleep or wait, the exception is kept, and later runs raise it again.
    """
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise InvalidType.of("function", function, "a sync function, and then its arguments. Or await steps.run_async")
    if (log := _step_log(is_async=False)) is None:
        return function(*args, **kwargs)
    result: R = log.run(name, function, lambda: function(*args, **kwargs), sys.exception())
    return result


def sleep(name: str, seconds: Seconds) -> None:
    """Go on after some seconds. Until then, the call holds no thread and no connection, and uses no attempt."""
    duration = _duration("seconds", seconds)
    if (log := _step_log(is_async=False)) is not None:
        log.sleep(name, duration, sys.exception())


def wait(name: str, signal: str, timeout: Seconds) -> Any:
    """Return the value of `tasks.signal`, and sleep until there is one. NoSignal after `timeout` seconds."""
    checked = _check_wait(signal, timeout)
    return _in_delivery("wait", is_async=False).wait(name, *checked, sys.exception())


def wait_for(name: str, calls: AnyCall | Iterable[AnyCall], *, despite_dead: bool = False) -> None:
    """Sleep until other calls have ended. `calls`: one or several, as `tasks.status` takes them.

    Raises `qstore.CallFailed` if one of them was cancelled or has expired. A dead letter among them holds the task back
    until it is redriven and succeeds, unless `despite_dead`.
    """
    _check_despite_dead(despite_dead)
    _in_delivery("wait_for", is_async=False).wait_for(name, calls, sys.exception(), despite_dead=despite_dead)


@overload
async def run_async(name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
@overload
async def run_async(name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
async def run_async(name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """As `run`, in an async task. A sync function runs in the event loop."""
    if not callable(function):
        raise InvalidType.of("function", function, "a function, and then its arguments")

    def call() -> Any:
        return await_only(value) if inspect.isawaitable(value := function(*args, **kwargs)) else value

    if (log := _step_log(is_async=True)) is None:
        return await greenlet_spawn(call)
    return await greenlet_spawn(log.run, name, function, call, sys.exception())


async def sleep_async(name: str, seconds: Seconds) -> None:
    """As `sleep`, in an async task."""
    duration = _duration("seconds", seconds)
    if (log := _step_log(is_async=True)) is not None:
        await greenlet_spawn(log.sleep, name, duration, sys.exception())


async def wait_async(name: str, signal: str, timeout: Seconds) -> Any:  # noqa: ASYNC109  it outlasts the task
    """As `wait`, in an async task."""
    checked = _check_wait(signal, timeout)
    return await greenlet_spawn(_in_delivery("wait", is_async=True).wait, name, *checked, sys.exception())


async def wait_for_async(name: str, calls: AnyCall | Iterable[AnyCall], *, despite_dead: bool = False) -> None:
    """As `wait_for`, in an async task."""
    _check_despite_dead(despite_dead)
    log = _in_delivery("wait_for", is_async=True)
    await greenlet_spawn(log.wait_for, name, calls, sys.exception(), despite_dead=despite_dead)


_duration = seconds


def _check_wait(signal: str, timeout: Seconds) -> tuple[str, float]:
    return check_text("signal", signal, at_most=LONGEST_NAME), seconds("timeout", timeout)


def _check_despite_dead(value: object) -> None:
    if not isinstance(value, bool):
        raise InvalidType.of("despite_dead", value, "bool")


def _in_delivery(function: str, *, is_async: bool) -> StepLog:
    if (log := _step_log(is_async=is_async)) is None:
        raise QstoreError(
            f"steps.{function} needs a worker, but the task was called directly. In a test, use tasks.drain"
        )
    return log


def _step_log(*, is_async: bool) -> StepLog | None:
    """Return the steps of the running task. None outside of a delivery."""
    if (call := current_call.get(None)) is None:
        return None
    task = f"the task {call.task.name}"
    if call.is_atomic:
        raise StepMisuse(f"steps commit on their way, but {task} is atomic. Give it atomic=False")
    if not call.has_session:
        raise StepMisuse(
            f"steps need a session, but {task} is sync and its worker is async. Make the task async and await its"
            " steps, or give its queue a worker with a sessionmaker"
        )
    if ((sync := sync_session(session := current_session())) is not session) != is_async:
        advice = "Use steps.run, sleep and wait" if is_async else "Await steps.run_async, sleep_async and wait_async"
        raise StepMisuse(f"{task} is {'not ' if is_async else ''}async. {advice}")
    return call.steps(sync)
