"""Reads the result of a call, and polls until the call has ended."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Protocol

from qstore.backends.aio.binds import is_async
from qstore.backends.binds import Bind, read_reconnecting
from qstore.common.validation import Seconds, seconds
from qstore.compat.sqlalchemy.greenlets import await_only
from qstore.errors import CallFailed, InvalidInput, NoResult, NotFinished, short_repr
from qstore.tasks.arguments.parameters import Parameters
from qstore.tasks.binds import check_bind, has_own_transactions, on_bind
from qstore.tasks.queues import TaskQueues
from qstore.tasks.sent import AnyCall, ref_of

FIRST_PAUSE = 0.01
"""Seconds between the first two polls of the status. The pause doubles with each poll."""

LONGEST_PAUSE = 0.25
"""The most seconds between two polls."""


class Source(Protocol):
    """The attributes of a `Task` that are needed to read its results."""

    name: str
    former_names: tuple[str, ...]
    parameters: Parameters
    keep_result: float | None

    @property
    def tasks(self) -> TaskQueues:
        """The `Tasks` in which the task is registered."""


def read(task: Source, bind: Any, call: AnyCall, timeout: Seconds) -> Any:
    """Implement `Task.result`."""
    check_bind(bind)
    naming = task.tasks.stores.naming
    wait = seconds("timeout", timeout)
    if wait and not has_own_transactions(bind, naming):
        reason = "it would hold a connection while it waits. Pass the engine, and commit the call first"
        raise InvalidInput("timeout", f"expected none with a session or a connection, because {reason}")
    sleep = _sleep_on_loop if is_async(bind) else time.sleep
    return on_bind(bind, naming, lambda sync_bind: _wait(task, sync_bind, call, wait, sleep))


def _sleep_on_loop(pause: float) -> None:
    await_only(asyncio.sleep(pause))


def _wait(task: Source, bind: Bind, call: AnyCall, wait: float, sleep: Callable[[float], None]) -> Any:
    """Poll the status of a call for up to `wait` seconds, and return its decoded result. Errors: see `Task.result`."""
    ends = time.monotonic() + wait
    pause = FIRST_PAUSE
    calls = task.tasks.calls_on(bind)
    ref = ref_of(call)
    while True:
        status = read_reconnecting([bind], lambda: calls.status(ref))
        if status is None:
            found = short_repr(ref)
            raise NoResult(f"the call {found} is unknown. It is not committed yet, or it has ended too long ago")
        if status.task not in (task.name, *task.former_names):
            raise NoResult(f"expected a call of {task.name}, found that {status.ref} is one of {status.task!r}")
        if status.state not in ("queued", "running"):
            break
        left = ends - time.monotonic()
        if left <= 0:
            raise NotFinished(f"the call {status.ref} of {task.name} is still {status.state}")
        sleep(min(pause, left))
        pause = min(2 * pause, LONGEST_PAUSE)
    if status.state != "succeeded":
        text = f"the call {status.ref} of {task.name} is {status.state}"
        if status.error:
            text += f": {status.error}"
        raise CallFailed(text, state=status.state, error=status.error)
    stored = calls.stored_result(status.ref)
    if stored is None:
        advice = "Give the task keep_result=" if task.keep_result is None else "Its time is over"
        raise NoResult(f"the call {status.ref} of {task.name} has succeeded, but no result is kept. {advice}")
    return task.parameters.decode_result(stored)
