"""SQLite's write lock: processes that wait for it get it in the order in which they started to wait.

SQLite sleeps up to 100 ms between two attempts, but the lock is free for microseconds only. So a process that writes
all the time would starve the others. Here the waiting processes form a queue: each of them locks one byte of the empty
`-waiting` file, and moves up when the byte before it becomes free. The process at byte 0 takes SQLite's lock.

The queue only makes the waiting fair. SQLite's lock alone keeps writers apart, so a program that bypasses the queue
still writes safely. The operating system releases the bytes of a process that is killed.

The threads of one process wait for each other in `group_commit.py`.
"""

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress

from qstore.backends.database.error_kinds import is_busy
from qstore.backends.sqlite import byte_locks

TIME_SLICE = 0.008
"""Seconds for which a process may keep writing while other processes wait."""

Execute = Callable[[str], object]

QUEUE_SLOTS = 16
"""Slots in the queue, one byte each. Additional processes wait in no particular order."""

QUEUE_TIMEOUT = 0.25
"""Seconds after which a waiting process ignores the queue: the first process in it may be stopped."""


class LockQueue:
    """The queue for the write lock of one file, as one process sees it."""

    def __init__(self, path: str, *, fair: bool = True) -> None:
        self._store = path
        self._path = f"{os.path.realpath(path)}-waiting"
        self._fair = fair
        self._files: dict[str, int] = {}
        self._slice_ends = 0.0

    def try_begin(self, execute: Execute, *, ignore_queue: bool = False) -> bool:
        """Begin a write transaction. Returns False if the lock is taken, or if other processes should have it first.

        `execute` runs SQL on a connection that does not wait for locks itself.
        """
        if self._fair and not ignore_queue and time.monotonic() >= self._slice_ends:
            if os.path.exists(self._path):
                if not self._lock_byte(0):
                    return False
                self._unlock_byte(0)
            self._slice_ends = time.monotonic() + TIME_SLICE
        try:
            execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if is_busy(error):
                return False
            raise
        return True

    def begin(self, execute: Execute, *, timeout: float) -> None:
        """Begin a write transaction. Raises SQLite's error if the lock does not become free in time."""
        started = time.monotonic()
        if self.try_begin(execute):
            return
        position = QUEUE_SLOTS
        try:
            while (waited := time.monotonic() - started) < timeout:
                while self._fair and position > 0 and self._lock_byte(position - 1):
                    self._unlock_byte(position)
                    position -= 1
                time.sleep(0.0005 if position == 0 else 0.001)
                may_try = position == 0 or waited >= QUEUE_TIMEOUT or not self._fair
                if may_try and self.try_begin(execute, ignore_queue=True):
                    # If the first process in the queue is stopped, do not wait for it again soon.
                    self._slice_ends = time.monotonic() + (TIME_SLICE if position == 0 else 1.0)
                    return
        finally:
            self._unlock_byte(position)
        execute("BEGIN IMMEDIATE")

    def close(self) -> None:
        """Close the `-waiting` file. It is opened again when it is needed."""
        while self._files:
            os.close(self._files.popitem()[1])

    def _lock_byte(self, number: int) -> bool:
        with suppress(OSError):
            byte_locks.lock(self._files.get(self._path) or self._open(), number)
            return True
        return False

    def _unlock_byte(self, number: int) -> None:
        if file := self._files.get(self._path):
            with suppress(OSError):
                byte_locks.unlock(file, number)

    def _open(self) -> int:
        opened = byte_locks.open_beside(self._path, self._store)
        file = self._files.setdefault(self._path, opened)
        if file != opened:  # another thread has just opened it
            os.close(opened)
        return file
