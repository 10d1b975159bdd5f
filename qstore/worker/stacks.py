"""Finds where a handler hangs, and turns that into a traceback that refers to none of its frames."""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from collections.abc import Iterator, Sequence
from traceback import walk_stack
from types import FrameType, FunctionType, TracebackType
from typing import Any, NamedTuple, TypeAlias

from sqlalchemy.util import greenlet_spawn

Runner: TypeAlias = "int | weakref.ref[asyncio.Task[Any]]"
"""The id of a thread, or an asyncio task."""

_IS_COPY = "__qstore_copy__"

_BEFORE_HANDLER = ("threading.", "sqlalchemy.util.", "qstore.worker.", "qstore.tasks.")


class Position(NamedTuple):
    """The line at which a frame was."""

    module: str
    file: str
    function: str
    line: int


def current_runner(*, is_async: bool) -> Runner:
    """Return the asyncio task or the thread of the caller."""
    return weakref.ref(task) if is_async and (task := asyncio.current_task()) else threading.get_ident()


def stack_of(runner: Runner | None) -> list[Position]:
    """Return the stack of a handler, outermost first. This reads no file, so the renewal thread can call it."""
    frames: list[FrameType] = []
    if isinstance(runner, int):
        frames = _up_to(sys._current_frames().get(runner))
    elif runner is not None and (task := runner()) is not None:
        frames = list(_awaited_by(task.get_coro()))
    stack = [
        Position(str(each.f_globals.get("__name__")), each.f_code.co_filename, each.f_code.co_name, each.f_lineno or 0)
        for each in frames
    ]
    first = next((index for index, each in enumerate(stack) if not f"{each.module}.".startswith(_BEFORE_HANDLER)), 0)
    return stack[first:]


def as_traceback(stack: Sequence[Position]) -> TracebackType | None:
    """Return a traceback of new frames without variables, which logging and error trackers treat like any other."""
    traceback = None
    for module, file, function, line in reversed(stack):
        code = _empty.__code__.replace(co_filename=file, co_name=function, co_qualname=function, co_firstlineno=line)
        generator = FunctionType(code, {"__name__": module, _IS_COPY: True})()
        traceback = TracebackType(traceback, generator.gi_frame, -1, line)
    return traceback


def was_raised(error: BaseException) -> bool:
    """False for an error that the worker has only created, as for a timeout or a crash."""
    return error.__traceback__ is not None and _IS_COPY not in error.__traceback__.tb_frame.f_globals


def _empty() -> Iterator[None]:
    yield  # unlike the frame of a function, that of a generator does not refer to its caller


def _up_to(innermost: FrameType | None) -> list[FrameType]:
    return [] if innermost is None else [frame for frame, _ in walk_stack(innermost)][::-1]


def _awaited_by(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a chain of suspended coroutines, and of the sync code that they run in greenlets."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        if frame.f_code is greenlet_spawn.__code__:
            yield from _up_to(getattr(frame.f_locals.get("context"), "gr_frame", None))
        coroutine = coroutine.cr_await
