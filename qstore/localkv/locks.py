"""Locks in the localkv: a key with an expiry, which a thread or an asyncio task renews."""

import asyncio
import threading
import time
from functools import partial
from typing import Any, Self

from qstore.backends.database.cancellation import finish_if_cancelled
from qstore.errors import LockLost, QstoreError
from qstore.localkv.lock_blocks import context_without_blocks
from qstore.localkv.lock_state import BaseLock, Hold, LockKeeper, log, polling_pauses, waits_for_turn
from qstore.localkv.renewal_threads import renewal_threads


class Lock(BaseLock):
    """A lock for all processes that use a localkv. `LocalKvRepository.lock` returns it.

    `with` acquires and releases it, and raises LockTimeout if it is not free in time. An exception of the block takes
    precedence over LockLost. The lock is neither fair nor re-entrant: without `wait`, a nested `with` of the same lock
    raises QstoreError. Threads that share this object exclude each other, and any thread can release it. A forked child
    neither renews nor releases its parent's lock.
    """

    def acquire(self) -> bool:
        """Take the lock, and renew it until `release`. Returns False if it was not free within `wait`.

        Raises:
            LockTimeout: The caller is an atomic task that keeps other locks, has passed no `wait`, and has waited for
                30 seconds, or for 3 seconds with SQLite's write lock.
        """
        keeper = self._keeper()
        seconds = self._longest_wait(keeper)
        is_taken = self._take_within(seconds, keeper)
        if not is_taken:
            self._refuse_to_give_up(keeper, seconds)
        return is_taken

    def release(self) -> None:
        """End the lock. If the database cannot be written, this logs a warning, and the lock expires.

        If an atomic task has changed rows under the lock, the lock ends only after the task's commit or rollback.

        Raises:
            LockLost: The lock had already ended. The key of a new owner stays.
        """
        hold = self._begin_release()
        if hold is None:
            return
        is_kept = self._leave_to_keeper(hold, partial(self._end, hold))
        if is_kept:
            return
        was_held = self._end(hold)
        if not was_held:
            hold.raise_lost()

    def __enter__(self) -> Self:
        tokens = self._enclosing_tokens()
        if tokens:
            self._refuse_nesting(tokens, self._kv.get(self._key))
        is_acquired = self.acquire()
        if not is_acquired:
            raise self._timeout_error()
        self._open_block()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            self.release()
        except LockLost as lost:
            if kind is None:
                raise
            log.warning("%s", lost)

    def _take_within(self, seconds: float, keeper: LockKeeper | None) -> bool:
        deadline = time.monotonic() + seconds
        is_taken = self._take_if_free(keeper)
        if is_taken or not seconds:
            return is_taken
        turn = self._polling_turn(threading.Lock(), self._read_schema())
        for timeout in waits_for_turn(deadline):
            has_turn = turn.acquire(timeout=timeout)
            if has_turn:
                try:
                    return self._poll(deadline, keeper)
                finally:
                    turn.release()
            is_taken = self._take_if_free(keeper)
            if is_taken:
                return True
        return False

    def _poll(self, deadline: float, keeper: LockKeeper | None) -> bool:
        for pause in polling_pauses(deadline):
            time.sleep(pause)
            is_taken = self._take_if_free(keeper)
            if is_taken:
                return True
        return False

    def _take_if_free(self, keeper: LockKeeper | None) -> bool:
        if keeper is not None and keeper.has_kept_locks:
            owner = self._kv.get(self._key)
            if owner is not None:
                return self._take_again(keeper, owner)
        elif self._kv.exists(self._key):
            return False
        hold = self._new_hold()
        try:
            is_reserved = self._reserve(hold)
            if not is_reserved:
                return False
            sent_at = time.monotonic()
            is_written = self._kv.put(self._key, hold.value, ttl=self._ttl, if_not_exists=True)
            if not is_written:
                self._end_reservation(hold)
                return False
            hold.note_taken(sent_at)
            if not hold.is_valid:
                self._end(hold)
                return False
            hold.show_to(keeper)
            renewal_threads().add(hold)
        except QstoreError:  # nothing was written
            self._end_reservation(hold)
            raise
        except BaseException:
            self._end(hold)
            raise
        return True

    def _delete_key(self, hold: Hold, kv: Any) -> bool:
        return bool(hold.as_owner(partial(kv.delete, self._key, if_value=hold.value)))

    def _end(self, hold: Hold) -> bool:
        """Delete the key if it has the token. Returns whether the lock was held until now."""
        was_valid = hold.is_valid
        hold.note_released()
        self._end_reservation(hold)
        try:
            had_token = hold.connections.run(partial(self._delete_key, hold), is_last=True)
        except Exception as error:  # noqa: BLE001  the owner's work is done, and the key expires
            hold.note_failed_release(error)
            return was_valid
        return was_valid and had_token


class AsyncLock(BaseLock):
    """The async twin of `Lock`, for `async with`. A task renews it, so a blocked event loop can lose it."""

    async def acquire(self) -> bool:
        """As `Lock.acquire`. A cancelled call leaves no lock that is renewed."""
        keeper = self._keeper()
        seconds = self._longest_wait(keeper)
        is_taken = await self._take_within(seconds, keeper)
        if not is_taken:
            self._refuse_to_give_up(keeper, seconds)
        return is_taken

    async def release(self) -> None:
        """As `Lock.release`. A cancelled call still ends the lock."""
        hold = self._begin_release()
        if hold is None:
            return
        try:
            is_kept = self._leave_to_keeper(hold, partial(self._end, hold))
        except Exception:  # the keeper has refused this event loop
            await finish_if_cancelled(self._end(hold))
            raise
        if is_kept:
            return
        was_held = await finish_if_cancelled(self._end(hold))
        if not was_held:
            hold.raise_lost()

    async def __aenter__(self) -> Self:
        tokens = self._enclosing_tokens()
        if tokens:
            self._refuse_nesting(tokens, await self._kv.get(self._key))
        is_acquired = await self.acquire()
        if not is_acquired:
            raise self._timeout_error()
        self._open_block()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            await self.release()
        except LockLost as lost:
            if kind is None:
                raise
            log.warning("%s", lost)

    async def _take_within(self, seconds: float, keeper: LockKeeper | None) -> bool:
        deadline = time.monotonic() + seconds
        is_taken = await self._take_if_free(keeper)
        if is_taken or not seconds:
            return is_taken
        turn = self._polling_turn(asyncio.Lock(), await self._read_schema(), asyncio.get_running_loop())
        for timeout in waits_for_turn(deadline):
            has_turn = await _acquire_within(turn, timeout)
            if has_turn:
                try:
                    return await self._poll(deadline, keeper)
                finally:
                    turn.release()
            is_taken = await self._take_if_free(keeper)
            if is_taken:
                return True
        return False

    async def _poll(self, deadline: float, keeper: LockKeeper | None) -> bool:
        for pause in polling_pauses(deadline):
            await asyncio.sleep(pause)
            is_taken = await self._take_if_free(keeper)
            if is_taken:
                return True
        return False

    async def _take_if_free(self, keeper: LockKeeper | None) -> bool:
        if keeper is not None and keeper.has_kept_locks:
            owner = await self._kv.get(self._key)
            if owner is not None:
                return self._take_again(keeper, owner)
        elif await self._kv.exists(self._key):
            return False
        hold = self._new_hold()
        is_reserved = self._reserve(hold)
        if not is_reserved:
            return False
        sent_at = time.monotonic()
        try:
            is_written = await self._kv.put(self._key, hold.value, ttl=self._ttl, if_not_exists=True)
        except QstoreError:  # nothing was written
            self._end_reservation(hold)
            raise
        except BaseException:
            await finish_if_cancelled(self._end(hold))
            raise
        if not is_written:
            self._end_reservation(hold)
            return False
        hold.note_taken(sent_at)
        if not hold.is_valid:
            await finish_if_cancelled(self._end(hold))
            return False
        hold.renewals = asyncio.create_task(self._renew(hold), name="qstore lock", context=context_without_blocks())
        hold.show_to(keeper)
        return True

    async def _renew(self, hold: Hold) -> None:
        while True:
            await asyncio.sleep(hold.until_renewal())
            if not hold.is_valid:
                return
            try:
                await hold.connections.run_async(partial(self._renew_key, hold))
            except Exception as error:  # noqa: BLE001  it becomes the cause of LockLost
                hold.note_failed_renewal(error)

    async def _renew_key(self, hold: Hold, kv: Any) -> None:
        sent_at = time.monotonic()
        has_token = await finish_if_cancelled(kv._renew(*hold.renewal))
        hold.note_renewal(sent_at, has_token=has_token)

    async def _delete_key(self, hold: Hold, kv: Any) -> bool:
        return await hold.as_async_owner(partial(kv.delete, self._key, if_value=hold.value))

    async def _end(self, hold: Hold) -> bool:
        was_valid = hold.is_valid
        self._end_reservation(hold)
        if hold.renewals is not None:
            hold.renewals.cancel()
            await asyncio.wait([hold.renewals])
        try:
            had_token = await hold.connections.run_async(partial(self._delete_key, hold), is_last=True)
        except Exception as error:  # noqa: BLE001  the owner's work is done, and the key expires
            hold.note_failed_release(error)
            return was_valid
        return was_valid and had_token


class ValueLock(Lock):
    """Protects only a cached value, so an atomic task does not keep it for the rows that it changes meanwhile."""

    _protects_rows = False


class AsyncValueLock(AsyncLock):
    """The async twin of `ValueLock`."""

    _protects_rows = False


async def _acquire_within(turn: asyncio.Lock, seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            return await turn.acquire()
    except TimeoutError:
        return False
