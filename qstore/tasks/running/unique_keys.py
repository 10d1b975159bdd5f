"""Frees the unique key of a call that starts, or postpones the call while a sender's transaction has locked the key."""

import math
import time

from qstore.calls.parking import Parked
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores
from qstore.localkv.keys import try_key
from qstore.tasks.lock_timeout import LockTimeout
from qstore.worker.outcomes import Retry

SHORTEST_DELAY = 1.0
LONGEST_DELAY = 60.0

SPACING = 20
"""The time between the returns of two postponed calls, in statements. A postponement takes about five.

Postponed calls are claimed before younger ones. Hundreds that return each second would leave those no thread.
"""


class UniqueKeys:
    """The unique keys of one queue's calls in a worker. `stores` are on the worker's engine."""

    def __init__(self, stores: CallStores) -> None:
        self._stores = stores
        self._lock_timeout = LockTimeout("call %s", "its unique key")
        self._last_due_at = -math.inf

    def check(self, call: StoredCall) -> None:
        """Before a call takes its slots under limits, raise Retry if a sender has locked its key.

        The call then leaves the parked calls of its limit, so that the next one gets its turn.
        """
        delay = self._delay_if_locked(call, delete=False)
        if delay is not None:
            if self._stores.activity.has_calls():
                Parked(self._stores).delete_except_dependencies(call.queue, [call.id])
            raise Retry(delay, count=False)

    def free(self, call: StoredCall) -> None:
        """Delete the key of a call. Raises Retry if the key is locked."""
        delay = self._delay_if_locked(call, delete=True)
        if delay is not None:
            raise Retry(delay, count=False)

    def _delay_if_locked(self, call: StoredCall, *, delete: bool) -> float | None:
        """Try to lock the call's key, and to `delete` it. Returns None, or the call's delay if the key was locked.

        The delays are staggered, so that many postponed calls do not return at once: see `SPACING`. A try that has
        waited for the lock needs no further gap.
        """
        if not call.unique_key:
            return None
        began = time.monotonic()
        wait = self._lock_timeout.seconds()
        was_free = try_key(self._stores.localkv, call.unique_key, b"%d" % call.id, wait=wait, delete=delete)
        if was_free:
            self._lock_timeout.note_free(call.ref)
            return None
        now = time.monotonic()
        self._lock_timeout.note_locked(call.ref, waited=wait)
        gap = 0 if wait else min(SPACING * (now - began), SHORTEST_DELAY)
        delay = min(max(self._last_due_at + gap - now, SHORTEST_DELAY), LONGEST_DELAY)
        self._last_due_at = now + delay
        return delay
