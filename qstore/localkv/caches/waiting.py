"""Waits for a cached value that another caller computes, for the sync and the async class.

Of the waiters for one value in a process or event loop, only one polls, so that the pool stays free for other requests.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from qstore.backends.database.error_kinds import is_write_refused
from qstore.errors import QstoreError
from qstore.localkv.caches.entries import Entries
from qstore.localkv.lock_state import polling_pauses, waits_for_turn
from qstore.localkv.locks import AsyncValueLock, ValueLock
from qstore.repository.sequences import Operations


class NoValue(Enum):
    """Why a caller has not got the value."""

    MISSING = auto()
    HAS_LOCK = auto()
    """The caller has taken the lock, and computes the value for all."""
    NOT_COMING = auto()
    """The value is too large to be stored, or the database refuses writes. So each caller computes it."""


@dataclass
class _Turn:
    """The time during which one waiter polls."""

    ended: Any
    """An event of `threading` or `asyncio`."""
    is_wait_over: bool = False
    """Whether the poller has found the value, or that it is not coming. The other waiters then go on all at once."""


_turns: dict[object, _Turn] = {}


class Waiter[T]:
    """One sync call of `get_or_compute` that has missed its value. `get` is the method of its cache."""

    def __init__(
        self, entries: Entries[T], get: Callable[[str, NoValue], object], key: str, lock: ValueLock | AsyncValueLock
    ) -> None:
        self._entries = entries
        self._get = get
        self._key = key
        self._lock = lock

    def wait(self, deadline: float) -> Operations[T | NoValue]:
        """Wait for the value or for its lock, until a monotonic time."""
        try:
            is_first = yield self._lock.acquire()
            if is_first:
                return NoValue.HAS_LOCK
            schema = yield self._lock._read_schema()
            return (yield from self._take_turns(self._lock._waiters_id(schema, self._loop()), deadline))
        except QstoreError as error:
            if not is_write_refused(error):
                raise
            return NoValue.NOT_COMING

    def _take_turns(self, waiters: object, deadline: float) -> Operations[T | NoValue]:
        for timeout in waits_for_turn(deadline):
            own_turn = _Turn(self._new_event())
            turn = _turns.setdefault(waiters, own_turn)
            if turn is own_turn:
                try:
                    return (yield from self._poll(turn, deadline))
                finally:
                    del _turns[waiters]
                    turn.ended.set()
            yield self._wait_for(turn.ended, timeout)
            if turn.is_wait_over or not turn.ended.is_set():
                outcome = yield from self._attempt()
                if outcome is not NoValue.MISSING:
                    return outcome
        last_read: T | NoValue = yield self._get(self._key, NoValue.MISSING)
        return last_read

    def _poll(self, turn: _Turn, deadline: float) -> Operations[T | NoValue]:
        for pause in polling_pauses(deadline):
            yield self._sleep(pause)
            outcome = yield from self._attempt()
            if outcome is not NoValue.MISSING:
                turn.is_wait_over = outcome is not NoValue.HAS_LOCK
                return outcome
        return NoValue.MISSING

    def _attempt(self) -> Operations[T | NoValue]:
        value: T | NoValue = yield self._get(self._key, NoValue.MISSING)
        if value is not NoValue.MISSING:
            return value
        was_too_large = yield from self._entries.was_too_large(self._key)
        if was_too_large:
            return NoValue.NOT_COMING
        has_lock = yield self._lock.acquire()
        return NoValue.HAS_LOCK if has_lock else NoValue.MISSING

    def _loop(self) -> asyncio.AbstractEventLoop | None:
        return None

    def _new_event(self) -> object:
        return threading.Event()

    def _wait_for(self, event: Any, seconds: float) -> Any:
        event.wait(seconds)

    def _sleep(self, seconds: float) -> Any:
        time.sleep(seconds)


class AsyncWaiter[T](Waiter[T]):
    """The async twin of `Waiter`. Close its generator after a cancellation, so that another waiter can poll."""

    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def _new_event(self) -> object:
        return asyncio.Event()

    async def _wait_for(self, event: Any, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await event.wait()

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
