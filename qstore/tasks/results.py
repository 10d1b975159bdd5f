"""Reads the result of a call, and waits for it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from sqlalchemy import Engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn

from qstore.backends.aio.binds import is_async, sync_bind
from qstore.errors import CallFailed, InvalidInput, NoResult, NotFinished, short_repr
from qstore.tasks.message import Sent
from qstore.tasks.parameters import Parameters
from qstore.tasks.sending import check_bind
from qstore.validation import Seconds, seconds

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

FIRST_PAUSE, LONGEST_PAUSE = 0.01, 0.25
"""Seconds between two looks."""


class Source(Protocol):
    """What this module needs to know of a task."""

    tasks: Tasks
    name: str
    parameters: Parameters
    keep_result: float | None


def read(task: Source, bind: Any, call: Sent | str, timeout: Seconds) -> Any:
    """Return the result, or a coroutine for an async bind."""
    check_bind(bind)
    sync, wait = sync_bind(bind) if is_async(bind) else bind, seconds("timeout", timeout)
    if wait and not isinstance(sync, (Engine, sessionmaker)):
        reason = "it would hold a connection while it waits. Pass the engine, and commit the call first"
        raise InvalidInput("timeout", f"expected none with a session or a connection, because {reason}")
    if is_async(bind):
        return greenlet_spawn(_wait, task, sync, call, wait, lambda pause: await_only(asyncio.sleep(pause)))
    return _wait(task, sync, call, wait, time.sleep)


def _wait(task: Source, bind: Any, call: Sent | str, wait: float, sleep: Callable[[float], None]) -> Any:
    ends, pause = time.monotonic() + wait, FIRST_PAUSE
    while True:
        if (status := task.tasks.status(bind, call)) is None:
            found = short_repr(call.ref if isinstance(call, Sent) else call)
            raise NoResult(f"the call {found} is unknown. It is not committed yet, or it has ended too long ago")
        if getattr(task.tasks.lookup(status.task), "name", None) != task.name:
            raise NoResult(f"expected a call of {task.name}, found that {status.ref} is one of {status.task!r}")
        if status.state not in ("queued", "running"):
            break
        if (left := ends - time.monotonic()) <= 0:
            raise NotFinished(f"the call {status.ref} of {task.name} is still {status.state}")
        sleep(min(pause, left))
        pause = min(2 * pause, LONGEST_PAUSE)
    if status.state != "succeeded":
        text = f"the call {status.ref} of {task.name} is {status.state}" + (f": {status.error}" if status.error else "")
        raise CallFailed(text, state=status.state, error=status.error)
    if (stored := task.tasks._calls(bind).stored_result(status.ref)) is None:
        advice = "Give the task keep_result=" if task.keep_result is None else "Its time is over"
        raise NoResult(f"the call {status.ref} of {task.name} has succeeded, but no result is kept. {advice}")
    return task.parameters.decode_result(stored)
