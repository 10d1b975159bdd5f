"""The lock of a limit's key on PostgreSQL. A frozen worker can hold it, and must hold back only the calls of this key.

Workers queue at the lock, so a transaction waits briefly. After a wait in vain, this process only tries the lock.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from time import monotonic
from typing import Any, TypeVar, TypeVarTuple

from qstore.backends.database.lock_waits import IDLE_TIMEOUT, is_lock_timeout, lock_timeout
from qstore.calls.stores import Table
from qstore.errors import StoreBusy, short_repr
from qstore.worker.logs import log

Ts = TypeVarTuple("Ts")
R = TypeVar("R")

WAIT, WARN_AFTER, NO_WAIT_FOR = 1.0, 5.0, 2 * IDLE_TIMEOUT
"""Seconds of a wait. After a wait in vain, the seconds until a warning, and until the next wait."""

_KEY = "CAST(:key AS text), CAST(CAST('{starts}' AS regclass) AS bigint)"
_LOCK = f"<lock key {_KEY}>"
_TRY_LOCK = f"<try key {_KEY}>"

_timed_out_at: dict[str, float] = {}
_not_logged: dict[str, bool] = {}


class LimitLocks(Table):
    """Locks the keys of the table `starts`."""

    def take(self, key: str, *, only_if: str = "TRUE", **binds: Any) -> bool:
        """Lock a key until the transaction ends, so that no other transaction counts its starts meanwhile.

        If another transaction keeps the lock, the first call fails with a lock timeout, and later calls return False.
        `only_if`: an SQL condition with `binds`. If it is false, this does not wait for the lock, and can return False.
        """
        if not self._sql[_LOCK].text:  # the write lock is enough
            return True
        if (seconds := monotonic() - _timed_out_at.get(key, -math.inf)) >= NO_WAIT_FOR:
            if not self._wait(key, only_if, binds):
                return False
        elif not self._returning(_TRY_LOCK, key=key)[0][0]:
            if seconds >= WARN_AFTER and _not_logged.pop(key, False):
                text = "calls are held back: another worker has locked their limit %s for %.0f s, and may be frozen"
                log(logging.WARNING, text, short_repr(key.partition("=")[0].rstrip(":")), WAIT + seconds)
            return False
        _timed_out_at.pop(key, None)
        _not_logged.pop(key, None)
        return True

    def _wait(self, key: str, only_if: str, binds: dict[str, Any]) -> bool:
        try:
            return bool(self._returning(f"{_LOCK} WHERE {only_if}", key=key, timeout=lock_timeout(WAIT), **binds))
        except Exception as error:
            if is_lock_timeout(error):
                _timed_out_at[key] = monotonic()
                _not_logged[key] = True
            raise


def despite_locked_limit(transaction: Callable[[*Ts], R], *args: *Ts) -> R:
    """Run a transaction that locks limits. After a lock timeout, repeat it once: it then skips the locked limit."""
    try:
        return transaction(*args)
    except StoreBusy as error:
        if not is_lock_timeout(error):
            raise
    return transaction(*args)
