"""Locks the key of a limit on a server, so that only one transaction at a time counts the key's calls.

A transaction normally waits for the lock, for at most `WAIT` seconds. But a frozen worker can keep a lock for long, and
must hold back only the calls of that key. So after a lock timeout, this process stops waiting for that key: it only
tries the lock, until it gets the lock or `NO_WAIT_FOR` seconds have passed. On SQLite, the write lock is enough.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, TypeVar, TypeVarTuple

from qstore.backends.database.dialect import Dialect
from qstore.backends.database.lock_waits import IDLE_TIMEOUT, KeyLocked, is_lock_timeout, lock_timeout
from qstore.backends.database.transaction import Row
from qstore.backends.sql import statement_of
from qstore.calls.stores import Table
from qstore.errors import StoreBusy, short_repr
from qstore.worker.logs import log

Ts = TypeVarTuple("Ts")
R = TypeVar("R")

WAIT = 1.0
"""Seconds for which a transaction waits for the lock."""

WARN_AFTER = 5.0
"""Seconds after a lock timeout until a warning, if the key is still locked."""

NO_WAIT_FOR = 2 * IDLE_TIMEOUT
"""Seconds after a lock timeout until this process waits for the lock again."""

_timed_out_at: dict[str, float] = {}
"""The time of the last lock timeout of each key that this process has not locked since."""

_needs_warning: dict[str, bool] = {}
"""The keys whose lock timeout has not been logged. `pop` lets only one thread log it."""


class LimitLocks(Table):
    """Locks the keys of the table `starts`."""

    def take(self, key: str, *, only_if: str = "TRUE", **binds: Any) -> bool:
        """Lock a key until the transaction ends, so that no other transaction counts its starts meanwhile.

        If another transaction keeps the lock, this returns False. The first such call can fail with a lock timeout.
        `only_if`: an SQL condition with `binds`. If it is false, this does not wait for the lock, and can return False.
        """
        if not self._sql.has_row_locks:  # the write lock is enough
            return True
        if self.can_wait(key):
            try:
                has_lock = self._wait(self._lock, key, _lock_sql(self._sql, only_if), binds)
            except KeyLocked:
                return False
        else:
            has_lock = self._try(key)
        if not has_lock:
            return False
        _timed_out_at.pop(key, None)
        _needs_warning.pop(key, None)
        return True

    def can_wait(self, key: str) -> bool:
        """Whether keys have locks in this database, and no wait for this key has timed out recently."""
        return self._sql.has_row_locks and _since_timeout(key) >= NO_WAIT_FOR

    def take_in_statement(self, key: str, rest: str, *, only_if: str, **binds: Any) -> Sequence[Row]:
        """If `can_wait`, run a statement that first locks a key, and return its rows. It can fail with a lock timeout.

        `rest` continues a WITH clause whose query `locked` has a row if `only_if` is true. The statement reads the rows
        as they were before its wait, so it must not decide whether a call may start.
        """
        text = f"WITH locked AS MATERIALIZED ({_lock_sql(self._sql, only_if)}), {rest}"
        return self._wait(self._returning, key, text, binds)

    def _lock(self, text: str, **binds: Any) -> bool:
        return self._database.write(lambda tx: tx.lock_key(statement_of(text), **self._bound(tx, binds)))

    def _wait(self, run: Callable[..., R], key: str, text: str, binds: dict[str, Any]) -> R:
        """Run a statement that waits for the lock of a key, and remember if the wait times out."""
        try:
            return run(text, key=key, seconds=WAIT, timeout=lock_timeout(WAIT), **binds)
        except Exception as error:
            if isinstance(error, KeyLocked) or is_lock_timeout(error):
                _timed_out_at[key] = time.monotonic()
                _needs_warning[key] = True
            raise

    def _try(self, key: str) -> bool:
        """Take the lock if it is free. Warn if it is still taken long after a lock timeout."""
        since_timeout = _since_timeout(key)
        try:
            has_lock = self._lock(self._sql.try_key("{starts}"), key=key)
        except KeyLocked:
            has_lock = False
        if not has_lock and since_timeout >= WARN_AFTER:
            _warn_once(key, WAIT + since_timeout)
        return has_lock


@cache
def _lock_sql(sql: Dialect, only_if: str) -> str:
    return f"{sql.lock_key('{starts}')} WHERE {only_if}"


def _since_timeout(key: str) -> float:
    """Return the seconds since a wait for this key has timed out. Infinity if the key was locked successfully since."""
    return time.monotonic() - _timed_out_at.get(key, -math.inf)


def _warn_once(key: str, locked_for: float) -> None:
    needs_warning = _needs_warning.pop(key, False)
    if needs_warning:
        limit = key.partition("=")[0].rstrip(":")
        text = "calls are held back: another worker has locked their limit %s for %.0f s, and may be frozen"
        log(logging.WARNING, text, short_repr(limit), locked_for)


def despite_locked_limit(transaction: Callable[[*Ts], R], *args: *Ts) -> R:
    """Run a transaction that locks limits. After a lock timeout, repeat it once: it then skips the locked limit."""
    try:
        return transaction(*args)
    except StoreBusy as error:
        if not is_lock_timeout(error):
            raise
    return transaction(*args)
