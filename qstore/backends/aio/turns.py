"""Lets the asyncio tasks that share a session or connection take turns, so that their statements do not interleave."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, TypeVar
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection
from sqlalchemy.orm import Session

R = TypeVar("R")


class _BindLock(asyncio.Lock):
    def __init__(self) -> None:
        super().__init__()
        self.loop = ref(asyncio.get_running_loop())
        self.turn: object = None
        """Identifies the operation that holds the lock."""


_locks: WeakKeyDictionary[Connection | Session, _BindLock] = WeakKeyDictionary()

_enclosing_turns: ContextVar[tuple[object, ...]] = ContextVar("qstore_enclosing_turns", default=())


async def in_turn(bind: Connection | Session, operation: Callable[..., Awaitable[R]], *args: Any) -> R:
    """Await an operation after the earlier operations on this bind have ended.

    A listener or a middleware can start an operation inside another one. The inner operation shares the turn of the
    outer operation, which waits for it.
    """
    lock = _locks.get(bind)
    if lock is None or lock.loop() is not asyncio.get_running_loop():  # a session can outlive an `asyncio.run`
        lock = _BindLock()
        _locks[bind] = lock
    enclosing = _enclosing_turns.get()
    if lock.turn in enclosing:
        return await operation(*args)
    async with lock:
        lock.turn = object()
        _enclosing_turns.set((*enclosing, lock.turn))
        try:
            return await operation(*args)
        finally:
            lock.turn = None
            _enclosing_turns.set(enclosing)  # `reset` would fail if the garbage collector closes this coroutine
