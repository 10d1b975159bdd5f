"""A message that a worker holds."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any

from sqlalchemy import Connection

from qstore.backends.database.errors import ERRORS


class Delivery:
    """A message that a worker holds, and when its lease must be renewed.

    The thread of the handler and the thread that renews the leases share it. `lock`: held during a renewal.
    """

    def __init__(self, message: Any, lock: AbstractContextManager[object], visibility: float) -> None:
        self.message = message
        """With the newest lease."""
        self.lock = lock
        self.visibility = visibility
        self.is_renewed = True
        self.is_decided = False
        """Whether the handler has ended, and its thread is telling the store what happens to the message."""
        self.is_abandoned = False
        """Whether the message was taken from its handler, which may still be running."""
        self.awaits_ack = False
        """Whether the handler has succeeded, and the ack will be sent soon."""
        self.started: float | None = None
        """When the handler was started."""
        self.waits_until = math.inf
        """When the message goes back to the queue, because another one of its thread takes longer than expected."""
        self.ends_at = math.inf
        self.connection: Connection | None = None
        """The connection of the handler's session, while it has a transaction."""
        self.holds_write_lock = False
        self.cancel: Callable[[], object] | None = None
        """Cancels an async handler."""
        self.renewed(message)

    @property
    def id(self) -> int:
        """The seq or id of the message."""
        found: int = self.message.seq if hasattr(self.message, "seq") else self.message.id
        return found

    @property
    def duration(self) -> float:
        """Seconds since the handler was started."""
        return 0.0 if self.started is None else time.monotonic() - self.started

    def start(self, timeout: float) -> bool:
        """Note that the handler starts. Returns False if the message has gone back to the queue."""
        with self.lock:
            self.started = time.monotonic()
            self.waits_until, self.ends_at = math.inf, self.started + timeout
            return not self.is_abandoned

    def renewed(self, message: Any) -> None:
        """Keep the message with its new lease."""
        self.message = message
        self.renew_at = time.monotonic() + self.visibility / 3

    def stop_renewal(self) -> None:
        """Wait for a renewal that has begun, and allow no other."""
        with self.lock:
            self.is_renewed = False

    def decide(self) -> bool:
        """Stop the renewal after the handler has ended. Returns False if the message was taken from the handler."""
        with self.lock:
            self.is_renewed = False
            self.is_decided = not self.is_abandoned
            return self.is_decided

    def abandon(self) -> bool:
        """Take the message from its handler. Returns False if the handler has ended before."""
        with self.lock:
            if not self.is_decided:
                self.is_renewed, self.is_abandoned = False, True
            return self.is_abandoned

    def take_connection(self) -> Connection | None:
        """Return the connection after the handler has ended. `release_write_lock` does not use it any more."""
        with self.lock:
            connection, self.connection = self.connection, None
            return connection

    def release_write_lock(self) -> None:
        """Roll back an abandoned handler's transaction on SQLite, and make its later writes fail.

        They would take the lock again or, with some engines, be committed at once. Do not close the connection: if the
        handler's thread is using it, the process crashes. The session closes it, because the pool no longer has it.
        """
        with self.lock, suppress(*ERRORS):
            if self.connection is not None and self.holds_write_lock:
                self.connection.detach()
                driver = self.connection.connection
                driver.cursor().execute("PRAGMA query_only = ON")
                driver.rollback()

    def repeat(self) -> None:
        """Prepare to run the handler again."""
        with self.lock:
            self.is_decided, self.is_renewed = False, not self.is_abandoned
            self.connection, self.holds_write_lock = None, False

    def __str__(self) -> str:
        group = getattr(self.message, "group_id", None)
        return f"message {self.id}" if group is None else f"message {self.id} of group {group!r}"
