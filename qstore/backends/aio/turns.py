"""Lets the asyncio tasks that share a session or connection take turns, so that their statements do not interleave."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from qstore.errors import QstoreError

R = TypeVar("R")


class _BindLock(asyncio.Lock):
    turn: object = None
    """Identifies the operation that holds the lock."""


_locks: WeakKeyDictionary[Connection | Session, _BindLock] = WeakKeyDictionary()

_enclosing_turns: ContextVar[tuple[object, ...]] = ContextVar("qstore_enclosing_turns", default=())


async def in_turn(bind: Connection | Session, operation: Callable[..., Awaitable[R]], *args: Any) -> R:
    """Await an operation after the earlier operations on this bind have ended.

    A listener or a middleware can start an operation inside another one. The inner operation shares the turn of the
    outer operation, which waits for it.

    If one member of `asyncio.gather` fails, the caller rolls back while the others still wait. They are then refused,
    because they would begin a new transaction.
    """
    lock = _locks.setdefault(bind, _BindLock())
    enclosing = _enclosing_turns.get()
    if lock.turn in enclosing:
        return await operation(*args)
    transaction = bind.get_transaction()
    async with lock:
        if transaction is not None and transaction is not bind.get_transaction():
            raise QstoreError(
                "the transaction has ended while this operation waited for its turn, so it did not run. Await all"
                " operations before the commit or rollback, for example with gather(…, return_exceptions=True)"
            )
        lock.turn = object()
        _enclosing_turns.set((*enclosing, lock.turn))
        try:
            return await operation(*args)
        finally:
            lock.turn = None
            _enclosing_turns.set(enclosing)  # `reset` would fail if the garbage collector closes this coroutine
