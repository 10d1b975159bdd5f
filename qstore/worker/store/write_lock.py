"""The order in which the sessions of a worker take SQLite's write lock.

SQLite has no queue for its lock: each connection sleeps and tries again. So the sessions and the claims wait for each
other here, and the renewal of leases comes before them.
"""

from __future__ import annotations

import threading
import time
from typing import Protocol

from qstore.worker.runtime import Runtime

LONGEST_YIELD = 0.5
"""Seconds for which a session lets the renewal go first. With BEGIN IMMEDIATE, it has the write lock already."""

LONGEST_WAIT = 0.1
"""Seconds after which a thread that waits looks whether it has something else to do."""

POLL_INTERVAL = 0.002


class Writer(Protocol):
    """What takes a turn: the delivery of a session, or the claims of a queue."""

    @property
    def is_abandoned(self) -> bool:
        """Whether the writer no longer needs its turn."""


class WriteLock:
    """Lets one session or claim at a time ask for the write lock."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._lock = runtime, runtime.new_lock()
        self._releasing = threading.Lock()
        self._owner: Writer | None = None
        self.writers: set[Writer] = set()
        """The writers that have the turn, or wait for it."""
        self.is_taken = False
        """Whether a writer has the write lock, or waits for it in SQLite."""
        self.wanted_by: set[object] = set()
        """Those that must renew a lease before the next session takes the lock."""

    def take(self, writer: Writer) -> bool:
        """Wait for the turn of a writer. Returns False if the writer was abandoned."""
        self.writers.add(writer)
        while not self._lock.acquire(timeout=LONGEST_WAIT):
            if writer.is_abandoned:
                return False
        self._owner, self.is_taken = writer, True
        if self.wanted_by:
            self.is_taken, ends = False, time.monotonic() + LONGEST_YIELD
            while self.wanted_by and time.monotonic() < ends:
                self._runtime.pause(POLL_INTERVAL)
            self.is_taken = self._owner is writer
        return not writer.is_abandoned

    def release(self, writer: Writer) -> None:
        """End the turn of a writer, if it has one."""
        self.writers.discard(writer)
        with self._releasing:
            if self._owner is writer:
                self._owner, self.is_taken = None, False
                self._lock.release()

    def wait_until_free(self, waiter: object) -> bool:
        """Hold the next sessions back while `waiter` is in `wanted_by`. Returns False if one still has the lock."""
        self.wanted_by.add(waiter)
        ends = time.monotonic() + LONGEST_WAIT
        while self.is_taken:
            if time.monotonic() >= ends:
                return False
            self._runtime.pause(POLL_INTERVAL)
        return True
