"""Decides how long a worker waits for a lock at which senders queue, and logs the locks that last long.

Without any wait, the worker would never get a lock that short transactions hand on to each other. With a wait each
time, one long transaction would occupy the worker's threads.
"""

import logging
import math
import threading
import time
from collections import OrderedDict

from qstore.worker.logs import log

WAIT = 1.0
"""Seconds that a thread waits for a lock."""

NO_WAIT_FOR = 10.0
"""Seconds for which no thread waits, after a wait has timed out."""

WARN_AFTER = 30.0

FORGET_AFTER = 600.0
"""Seconds without another try, after which a call is taken to have been cancelled, or run by another worker."""


class LockTimeout:
    """The timeout for one kind of lock.

    For the warning, `subject` is a format for the name of what waits, such as "call %s". `lock` says what is locked.
    """

    def __init__(self, subject: str, lock: str) -> None:
        self._warning = f"{subject} has waited for %.0f seconds, because an open transaction has locked {lock}"
        self._no_wait_until = -math.inf
        self._mutex = threading.Lock()
        self._held_back: OrderedDict[str, tuple[float, float]] = OrderedDict()
        """The times of the first and the latest try by name, in the order of the latest."""

    def seconds(self) -> float:
        """Return how long the next try may wait."""
        return WAIT if time.monotonic() >= self._no_wait_until else 0

    def note_free(self, name: str) -> None:
        """Note that a try has got its lock."""
        with self._mutex:
            self._held_back.pop(name, None)

    def note_locked(self, name: str, *, waited: float) -> None:
        """Note that a try has not got its lock. Logs one warning when that has gone on for long.

        `waited`: the seconds for which the try has waited. After a wait in vain, no try waits for `NO_WAIT_FOR`.
        """
        with self._mutex:
            now = time.monotonic()
            if waited:
                self._no_wait_until = now + NO_WAIT_FOR
            first, latest = self._held_back.pop(name, (now, now))
            self._held_back[name] = first, now
            self._forget_tries_before(now - FORGET_AFTER)
        has_just_become_long = latest < first + WARN_AFTER <= now
        if has_just_become_long:
            log(logging.WARNING, self._warning, name, now - first)

    def _forget_tries_before(self, time: float) -> None:
        """Forget the names whose latest try was before this time. The caller has just added a newer one."""
        while True:
            _, latest = next(iter(self._held_back.values()))
            if latest >= time:
                return
            self._held_back.popitem(last=False)
