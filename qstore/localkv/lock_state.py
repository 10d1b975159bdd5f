"""The rules of a lock, which the sync and the async class share. This module runs no statement."""

import asyncio
import json
import logging
import math
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator
from contextvars import ContextVar
from secrets import token_hex
from typing import Any, Protocol
from weakref import WeakValueDictionary

from sqlalchemy.exc import DBAPIError

from qstore.backends.database.cancellation import run_in_background
from qstore.backends.database.error_kinds import has_failed_to_connect, is_disconnect
from qstore.backends.database.errors import in_one_line
from qstore.common.validation import Seconds, check_text, seconds
from qstore.errors import InvalidInput, LockLost, LockTimeout, QstoreError, StoreBusy
from qstore.localkv.arguments import LONGEST_KEY, OWN_PREFIX
from qstore.localkv.lock_blocks import Block, context_without_blocks, enclosing_tokens, open_block
from qstore.localkv.topics.databases import OPERATIONS
from qstore.repository.connections import engine_behind, joins_transaction, read_in, store_identity
from qstore.repository.shared_pools import PoolShare

LOCK_PREFIX = f"{OWN_PREFIX}lock:"
LONGEST_NAME = LONGEST_KEY - len(LOCK_PREFIX)

FIRST_PAUSE = 0.002
LONGEST_PAUSE = 0.2

TIMER_RESOLUTION = 0.025
"""Seconds by which a sleep can end early, with some margin. The clock of Windows has steps of 16 ms."""

LONGEST_WAIT_FOR_TURN = 5.0
"""A waiter makes an attempt of its own this often, because the waiter that polls can be stuck or see another key.

For example, a subclass of the repository can put the tenant into each key.
"""


_polling_turns: WeakValueDictionary[object, Any] = WeakValueDictionary()

log = logging.getLogger("qstore.lock")


class LockKeeper(Protocol):
    """Puts off the release of a lock until the commit of an atomic task. `worker/sessions/kept_locks.py` has it."""

    @property
    def has_kept_locks(self) -> bool:
        """Whether the release of any lock was put off."""

    @property
    def longest_wait(self) -> float:
        """Seconds for which the task waits for a lock without `wait=`. Its owner may be waiting for the task."""

    def timeout_error(self, name: str, seconds: float) -> LockTimeout:
        """Return the error for a lock that was not free within `longest_wait`."""

    def note_taken(self, hold: Hold) -> None:
        """Begin to watch for changes under a lock."""

    def take_again(self, owner: bytes) -> Hold | None:
        """Return the kept lock whose key has this value, if the caller may have it."""

    def keep(self, hold: Hold, end: Callable[[], Any]) -> bool:
        """At the release of a lock, return whether the keeper will call `end` later."""

    def close_later(self, localkv: Any) -> bool:
        """Return whether a kept lock still needs a repository, so that the keeper will close it later."""


lock_keeper: ContextVar[Callable[[], LockKeeper | None] | None] = ContextVar("qstore_lock_keeper", default=None)
"""In an atomic task, a function that returns its keeper. Most tasks take no lock, and never create one."""


def current_keeper() -> LockKeeper | None:
    """Return the keeper of the atomic task that is running, if there is one."""
    get_keeper = lock_keeper.get()
    return None if get_keeper is None else get_keeper()


def is_closed_later(localkv: Any) -> bool:
    """When a repository is closed: whether it stays open until the end of the task that keeps one of its locks."""
    keeper = current_keeper()
    return keeper is not None and keeper.close_later(localkv)


class Hold:
    """One ownership of a lock, from the attempt to take it until its release."""

    def __init__(self, name: str, ttl: float, localkv: Any) -> None:
        self.name = name
        self._ttl = ttl
        self._valid_until = -math.inf
        self._error: Exception | None = None
        self.value = json.dumps({"token": token_hex(16), "host": socket.gethostname(), "pid": os.getpid()}).encode()
        self.connections = PoolShare(localkv)
        """For renewals and the release, which must not wait for the application's connections."""
        self._context = context_without_blocks()
        self.localkv = localkv
        self.keeper: LockKeeper | None = None
        """The keeper of the atomic task that has taken the lock."""
        self.block: Block | None = None
        """The latest `with` block. An atomic task can enter a kept lock again."""
        self._is_unneeded: Callable[[], bool] = lambda: False
        self._stop_renewals: Callable[[Hold], object] | None = None
        self._retry_at = 0.0
        self.renewals: asyncio.Task[None] | None = None
        """The task that renews an async lock."""

    @property
    def is_valid(self) -> bool:
        """Whether the key cannot have expired yet."""
        return time.monotonic() < self._valid_until

    @property
    def renewal(self) -> tuple[str, bytes, float]:
        """The key, its value and its `ttl`."""
        return LOCK_PREFIX + self.name, self.value, self._ttl

    @property
    def renewal_group(self) -> Hashable:
        """Equal for the locks of a repository whose owners have the same context variables.

        After an error, a lock is renewed alone, so that one blocked key cannot make the other locks expire.
        """
        if self._error is not None:
            return self
        return id(self.localkv), frozenset((variable, id(value)) for variable, value in self._context.items())

    @property
    def is_due(self) -> bool:
        """Whether the lock must be renewed now."""
        return self.until_renewal() < TIMER_RESOLUTION

    @property
    def can_be_renewed_early(self) -> bool:
        """Whether the lock is renewed now if another lock is due."""
        return self._error is None and self.until_renewal() < self._ttl / 6

    def as_owner[R](self, write: Callable[[], R]) -> R:
        """Run a write whose result is true if it has found a token, with the owner's context variables.

        A pool's listener can take the tenant from them. But a lock can outlast its request, whose variables then make
        a listener fail. In that case, the write is repeated without them.
        """
        try:
            return self._context.copy().run(write)
        except QstoreError, DBAPIError:
            raise
        except Exception:
            found = write()
            if not found:  # this can be another tenant's table
                raise
            return found

    async def as_async_owner(self, write: Callable[[], Coroutine[Any, Any, bool]]) -> bool:
        """As `as_owner`, for an async write."""
        try:
            return await self._context.copy().run(lambda: run_in_background(write()))
        except QstoreError, DBAPIError:
            raise
        except Exception:
            has_token = await write()
            if not has_token:
                raise
            return True

    def until_renewal(self) -> float:
        """Return the seconds until a third of the `ttl` has passed, or until a failed renewal is repeated."""
        if self._error is not None:
            return max(self._retry_at - time.monotonic(), 0)
        return max(self._valid_until - self._ttl * 2 / 3 - time.monotonic(), 0)

    def note_taken(self, sent_at: float) -> None:
        """Begin the ownership. The `ttl` counts from the time at which the statement was sent."""
        self.connections.begin()
        self._valid_until = sent_at + self._ttl
        if not self.is_valid:
            log.warning("taking the lock %r took longer than its ttl of %g s", self.name, self._ttl)

    def show_to(self, keeper: LockKeeper | None) -> None:
        """Tell the keeper of the owner's atomic task, if there is one, that the task has the lock."""
        self.keeper = keeper
        if keeper is not None:
            keeper.note_taken(self)

    def expire_when(self, is_unneeded: Callable[[], bool]) -> None:
        """Let the renewals end as soon as this function returns True."""
        self._is_unneeded = is_unneeded

    def note_renewal(self, sent_at: float, *, has_token: bool) -> None:
        """Extend or end the ownership. A lock that was lost stays lost."""
        if has_token and self.is_valid and not self._is_unneeded():
            self._valid_until = sent_at + self._ttl
            self._error = None
        else:
            self._valid_until = -math.inf

    def note_failed_renewal(self, error: Exception) -> None:
        """Keep an error as the cause of a later loss."""
        self._error = error
        self._retry_at = time.monotonic() + min(self._ttl / 10, 1)

    def on_release(self, stop_renewals: Callable[[Hold], object]) -> None:
        """Note the function that takes a sync lock from the thread that renews it."""
        self._stop_renewals = stop_renewals

    def note_released(self) -> None:
        """End the renewals of a sync lock."""
        if self._stop_renewals is not None:
            self._stop_renewals(self)

    def note_failed_release(self, error: Exception) -> None:
        """Log that the key stays until it expires."""
        text = "the lock %r cannot be released, and expires within %g s: %s"
        reason = in_one_line(error)
        has_no_connection = is_disconnect(error.__cause__ or error) or has_failed_to_connect(error)
        is_blocked = isinstance(error, StoreBusy) and not has_no_connection
        if is_blocked:  # the error's own advice, to join the transaction, does not hold for a lock
            reason = "an open transaction blocks its key. On SQLite, give locks a file of their own"
        log.warning(text, self.name, self._ttl, reason)

    def raise_lost(self) -> None:
        """Tell the owner that the lock has ended early."""
        raise LockLost(
            f"the lock {self.name!r} was lost before its release, so another owner may have had it meanwhile. Its key"
            f" was deleted, or was not renewed within the ttl of {self._ttl:g} s"
        ) from self._error


class BaseLock:
    """The settings of a lock, and its current ownership."""

    _protects_rows = True

    def __init__(self, localkv: Any, name: str, ttl: Seconds, wait: Seconds | None) -> None:
        if joins_transaction(localkv):
            raise InvalidInput(
                "bind",
                "expected an engine, a sessionmaker or an opened store for a lock, found a session or connection, whose"
                " writes others see only after its commit. Use stores.localkv(engine).lock(…). "
                "If a test has bound your sessionmaker to a connection, pass the engine, or a store from"
                " LocalKvRepository.open",
            )
        self._kv = localkv
        self._name = check_text("name", name, at_most=LONGEST_NAME)
        self._key = LOCK_PREFIX + self._name
        self._ttl = seconds("ttl", ttl, above_zero=True)
        self._wait = math.inf if wait is None else seconds("wait", wait)
        self._holds: dict[int, Hold] = {}
        """By process id, so that a forked child does not take its parent's ownership for its own."""

    @property
    def is_held(self) -> bool:
        """Whether this object has the lock. This needs no statement.

        It is false once a renewal has found that the lock is gone, or none has succeeded for `ttl` seconds.
        """
        hold = self._holds.get(os.getpid())
        return hold is not None and hold.is_valid

    def _new_hold(self) -> Hold:
        return Hold(self._name, self._ttl, self._kv)

    def _enclosing_tokens(self) -> list[bytes]:
        """Return the tokens of the caller's open blocks, for which `with` could wait for ever."""
        return enclosing_tokens(self._name) if self._wait == math.inf else []

    def _refuse_nesting(self, tokens: list[bytes], owner: bytes | None) -> None:
        """Raise QstoreError if the key has one of the tokens. A lock of another store or tenant can have this name."""
        hold = self._holds.get(os.getpid())  # this object keeps others out even after its key is gone
        if owner in tokens or (hold is not None and hold.value in tokens):
            raise QstoreError(
                f"the lock {self._name!r} is held by an enclosing `with` block, so this block would wait for ever. A"
                " lock is not re-entrant: take it only once, or pass wait= if other code releases it meanwhile"
            )

    def _open_block(self) -> None:
        hold = self._holds.get(os.getpid())
        if hold is not None:  # any thread can release the lock
            hold.block = open_block(self._name, hold.value)

    def _keeper(self) -> LockKeeper | None:
        """Return the keeper of the caller's atomic task, if there is one."""
        return current_keeper() if self._protects_rows else None

    def _longest_wait(self, keeper: LockKeeper | None) -> float:
        """Return the seconds to wait for the lock. Without `wait`, only a task with kept locks has a limit."""
        if self._wait == math.inf and keeper is not None:
            return keeper.longest_wait
        return self._wait

    def _refuse_to_give_up(self, keeper: LockKeeper | None, waited: float) -> None:
        """Raise LockTimeout if the caller has passed no `wait`, and so does not check the result of `acquire`."""
        if self._wait == math.inf and keeper is not None:
            raise keeper.timeout_error(self._name, waited)

    def _take_again(self, keeper: LockKeeper, owner: bytes) -> bool:
        """Take a lock whose key has the value `owner`, if the caller's own task keeps it."""
        hold = keeper.take_again(owner)
        if hold is None:
            return False
        self._holds[os.getpid()] = hold
        return True

    def _leave_to_keeper(self, hold: Hold, end: Callable[[], Any]) -> bool:
        """At the release, return whether an atomic task keeps the lock until its commit, and then calls `end`."""
        is_kept = hold.keeper is not None and hold.keeper.keep(hold, end)
        if is_kept:
            self._end_reservation(hold)
        return is_kept

    def _read_schema(self) -> Any:
        """Return the schema that has the key, which can be a tenant's. For an async lock, await the result."""
        operations = OPERATIONS[engine_behind(self._kv).name]
        return read_in(self._kv, operations.current_schema)

    def _polling_turn[Turn: (threading.Lock, asyncio.Lock)](
        self, new_turn: Turn, schema: str, loop: asyncio.AbstractEventLoop | None = None
    ) -> Turn:
        """Return the mutex that lets only one waiter for this key poll, in this process or event loop.

        If all waiters polled, they would fill the application's pool, and the owner would have to queue behind them.
        """
        turn: Turn = _polling_turns.setdefault(self._waiters_id(schema, loop), new_turn)
        return turn

    def _waiters_id(self, schema: str, loop: asyncio.AbstractEventLoop | None) -> object:
        """Return a value that is equal for all waiters for this key in this process or event loop."""
        return os.getpid(), loop, store_identity(self._kv), schema, self._key

    def _reserve(self, hold: Hold) -> bool:
        """Keep out the other threads and tasks that share this object, also after the key has expired."""
        return self._holds.setdefault(os.getpid(), hold) is hold

    def _end_reservation(self, hold: Hold) -> None:
        if self._holds.get(os.getpid()) is hold:
            del self._holds[os.getpid()]

    def _begin_release(self) -> Hold | None:
        """Close the lock's block, and return its hold. None in a forked child whose parent has the lock."""
        if not self._holds:
            raise QstoreError(f"the lock {self._name!r} was not acquired by this object, or is released already")
        hold = self._holds.get(os.getpid())
        if hold is not None and hold.block is not None:
            hold.block.close()
        return hold

    def _timeout_error(self) -> LockTimeout:
        return LockTimeout(
            f"the lock {self._name!r} was not free within {self._wait:g} s. The key {self._key!r} names its owner"
        )


def waits_for_turn(deadline: float) -> Iterator[float]:
    """Yield the seconds to wait for the turn to poll before each attempt, until a monotonic time."""
    while (left := deadline - time.monotonic()) > 0:
        yield min(LONGEST_WAIT_FOR_TURN, left)


def polling_pauses(deadline: float) -> Iterator[float]:
    """Yield the seconds to sleep before each attempt. The last attempt follows the monotonic time `deadline`."""
    pause = FIRST_PAUSE
    while (left := deadline - time.monotonic()) > pause:
        yield random.uniform(pause / 2, pause)  # noqa: S311  spreads the processes
        pause = min(2 * pause, LONGEST_PAUSE)
    yield max(left, 0)


def let_expire(locks: Iterable[BaseLock]) -> None:
    """Stop renewing locks. This neither blocks nor writes, so a finalizer can call it."""
    for lock in locks:
        for hold in lock._holds.values():
            hold.note_renewal(time.monotonic(), has_token=False)
