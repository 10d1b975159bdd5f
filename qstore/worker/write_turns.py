"""The order in which the sessions of a worker take SQLite's write lock.

SQLite has no queue for its lock: each connection sleeps and tries again. So the sessions wait for each other here, and
the renewal of leases comes before them.
"""

from __future__ import annotations

import threading
import time

from qstore.worker.delivery import Delivery
from qstore.worker.runtime import Runtime

LONGEST_YIELD = 0.5
"""Seconds for which a session lets the renewal go first. With BEGIN IMMEDIATE, it has the write lock already."""

LONGEST_WAIT = 0.1
"""Seconds after which a thread that waits looks whether it has something else to do."""

POLL_INTERVAL = 0.002


class WriteTurns:
    """Lets one session at a time ask for the write lock."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._lock = runtime, runtime.new_lock()
        self._releasing = threading.Lock()
        self._owner: Delivery | None = None
        self.is_taken = False
        """Whether a session has the write lock, or waits for it in SQLite."""
        self.is_wanted = False
        """Whether a lease must be renewed before the next session takes the lock."""

    def take(self, delivery: Delivery) -> bool:
        """Wait for the turn of a session. Returns False if the message was taken from its handler."""
        while not self._lock.acquire(timeout=LONGEST_WAIT):
            if delivery.is_abandoned:
                return False
        self._owner, self.is_taken = delivery, True
        if self.is_wanted:
            self.is_taken, ends = False, time.monotonic() + LONGEST_YIELD
            while self.is_wanted and time.monotonic() < ends:
                self._runtime.pause(POLL_INTERVAL)
            self.is_taken = self._owner is delivery
        return not delivery.is_abandoned

    def release(self, delivery: Delivery) -> None:
        """End the turn of a session, if it has one."""
        with self._releasing:
            if self._owner is delivery:
                self._owner, self.is_taken = None, False
                self._lock.release()

    def wait_until_free(self) -> bool:
        """Hold the next sessions back until `is_wanted` is reset. Returns False if one of them still has the lock."""
        self.is_wanted, ends = True, time.monotonic() + LONGEST_WAIT
        while self.is_taken:
            if time.monotonic() >= ends:
                return False
            self._runtime.pause(POLL_INTERVAL)
        return True
