"""Finds where a handler hangs, and turns that into a traceback that refers to none of its frames."""

import asyncio
import sys
import threading
import weakref
from collections.abc import Iterator, Sequence
from traceback import walk_stack
from types import FrameType, FunctionType, TracebackType
from typing import Any, NamedTuple

from qstore.compat.sqlalchemy.greenlets import frame_in_greenlet

type Runner = int | weakref.ref[asyncio.Task[Any]]
"""The id of a thread, or an asyncio task."""

_IS_COPY = "__qstore_copy__"

_BEFORE_HANDLER = ("threading.", "sqlalchemy.util.", "qstore.worker.", "qstore.tasks.")
"""The modules of the frames that call a handler. A stack begins after them."""


class Position(NamedTuple):
    """The line at which a frame was."""

    module: str
    file: str
    function: str
    line: int


def current_runner(*, is_async: bool) -> Runner:
    """Return the asyncio task or the thread of the caller."""
    if is_async:
        task = asyncio.current_task()
        if task is not None:
            return weakref.ref(task)
    return threading.get_ident()


def stack_of(runner: Runner | None) -> list[Position]:
    """Return the stack of a handler, outermost first. This reads no file, so the renewal thread can call it."""
    stack = []
    for frame in _frames_of(runner):
        module = str(frame.f_globals.get("__name__"))
        stack.append(Position(module, frame.f_code.co_filename, frame.f_code.co_name, frame.f_lineno or 0))
    for index, position in enumerate(stack):
        if not f"{position.module}.".startswith(_BEFORE_HANDLER):
            return stack[index:]
    return stack


def _frames_of(runner: Runner | None) -> list[FrameType]:
    """Return the frames of a thread or an asyncio task, outermost first."""
    if runner is None:
        return []
    if isinstance(runner, int):
        return _with_callers(sys._current_frames().get(runner))
    task = runner()
    if task is None:
        return []
    return list(_awaited_by(task.get_coro()))


def as_traceback(stack: Sequence[Position]) -> TracebackType | None:
    """Return a traceback of new frames without variables, which logging and error trackers treat like any other.

    Python cannot create a frame directly. So each frame is that of a generator that never starts, and whose code has
    the file, function and line of the position.
    """
    traceback = None
    for module, file, function, line in reversed(stack):
        code = _empty_generator.__code__.replace(
            co_filename=file, co_name=function, co_qualname=function, co_firstlineno=line
        )
        generator = FunctionType(code, {"__name__": module, _IS_COPY: True})()
        traceback = TracebackType(traceback, generator.gi_frame, -1, line)
    return traceback


def was_raised(error: BaseException) -> bool:
    """False for an error that the worker has only created, as for a timeout or a crash."""
    return error.__traceback__ is not None and _IS_COPY not in error.__traceback__.tb_frame.f_globals


def _empty_generator() -> Iterator[None]:
    yield  # unlike the frame of a function, that of a generator does not refer to its caller


def _with_callers(innermost: FrameType | None) -> list[FrameType]:
    """Return a frame and its callers, outermost first."""
    if innermost is None:
        return []
    frames = [frame for frame, _ in walk_stack(innermost)]
    return frames[::-1]


def _awaited_by(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a chain of suspended coroutines, and of the sync code that they run in greenlets."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        yield from _with_callers(frame_in_greenlet(frame))
        coroutine = coroutine.cr_await
