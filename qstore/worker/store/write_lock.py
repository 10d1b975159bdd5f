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


class WriteLock:
    """Lets one session at a time ask for the write lock."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._lock = runtime, runtime.new_lock()
        self._releasing = threading.Lock()
        self._owner: Delivery | None = None
        self._sessions: set[Delivery] = set()
        """The messages whose sessions have the turn, or wait for it."""
        self.is_taken = False
        """Whether a session has the write lock, or waits for it in SQLite."""
        self.wanted_by: set[object] = set()
        """Those that must renew a lease before the next session takes the lock."""

    def take(self, delivery: Delivery) -> bool:
        """Wait for the turn of a session. Returns False if the message was taken from its handler."""
        self._sessions.add(delivery)
        while not self._lock.acquire(timeout=LONGEST_WAIT):
            if delivery.is_abandoned:
                return False
        self._owner, self.is_taken = delivery, True
        if self.wanted_by:
            self.is_taken, ends = False, time.monotonic() + LONGEST_YIELD
            while self.wanted_by and time.monotonic() < ends:
                self._runtime.pause(POLL_INTERVAL)
            self.is_taken = self._owner is delivery
        return not delivery.is_abandoned

    def release(self, delivery: Delivery) -> None:
        """End the turn of a session, if it has one."""
        self._sessions.discard(delivery)
        with self._releasing:
            if self._owner is delivery:
                self._owner, self.is_taken = None, False
                self._lock.release()

    def wait_for_sessions(self) -> None:
        """Wait a moment, until no session has the write lock or waits for it. This holds no session back."""
        ends = time.monotonic() + LONGEST_WAIT
        while self._sessions and time.monotonic() < ends:
            self._runtime.pause(POLL_INTERVAL)

    def wait_until_free(self, waiter: object) -> bool:
        """Hold the next sessions back while `waiter` is in `wanted_by`. Returns False if one still has the lock."""
        self.wanted_by.add(waiter)
        ends = time.monotonic() + LONGEST_WAIT
        while self.is_taken:
            if time.monotonic() >= ends:
                return False
            self._runtime.pause(POLL_INTERVAL)
        return True
