"""Tells waiting processes that there are new messages, with PostgreSQL's NOTIFY.

NOTIFY takes a lock on the whole server until its transaction has committed. If each of 16 senders notified, they would
reach a tenth of their rate. So a send notifies only if its transaction gets an advisory lock without waiting. The
statement that writes the message tries to take this lock.

A caller's transaction can keep that lock for long, or roll back. So each process also notifies five times a second
without the lock. Other operations that make messages available notify in a statement of their own, at intervals.

A notification is only a hint to poll for messages. A process that was notified polls again within 0.2 s, and so finds
the messages that had no notification of their own. If no process listens, no notifications are sent.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, Literal
from weakref import WeakKeyDictionary

from sqlalchemy import Engine

from qstore.backends.database.errors import ERRORS

CHANNEL = "qstore"

NOTIFY_INTERVAL = 0.01
"""Seconds between two notifications without the lock, after a commit of qstore."""

TRANSACTION_NOTIFY_INTERVAL = 0.2
"""Seconds between two notifications without the lock, in transactions of the caller."""

CHECK_INTERVAL = 1.0
"""Seconds after which a process checks again whether another process listens."""

# A process that listens holds a shared advisory lock, which other processes can see.
HOLD_LOCK = "SELECT pg_advisory_lock_shared(1903391333, 0)"
IS_HELD = """
    SELECT EXISTS (SELECT FROM pg_locks
      WHERE locktype = 'advisory' AND classid = 1903391333 AND objid = 0 AND objsubid = 2
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))
"""

NOTIFY = f"SELECT pg_notify('{CHANNEL}', '')"

# This commit need not wait for the disk: if the server crashes, the listeners poll for messages anyway.
NOTIFY_AND_COMMIT = f"SELECT set_config('synchronous_commit', 'off', true), pg_notify('{CHANNEL}', '')"

When = Literal["never", "always", "in turn of transactions", "in turn of statements"]
"""When a send notifies. "In turn" means only if it gets an advisory lock without waiting.

Statements that commit by themselves use a separate lock, so that a long transaction cannot keep them from notifying.
"""

NOTIFY_IN_SEND = f"""({NOTIFY} WHERE CASE CAST(:notify AS text)
      WHEN 'in turn of transactions' THEN pg_try_advisory_xact_lock(1903391333, 1)
      WHEN 'in turn of statements' THEN pg_try_advisory_xact_lock(1903391333, 2)
      WHEN 'always' THEN true END) IS NULL"""
"""A column for the result of a send. The server evaluates it once, however many rows there are. `:notify`: a `When`."""


class Notifier:
    """Decides whether a write on one engine sends a NOTIFY to wake the waiting workers.

    The methods take `commits`, which is true if each statement commits by itself, and false in a transaction.
    """

    def __init__(self) -> None:
        self._has_listeners = False
        self._next_check = 0.0
        self._next_notification = {True: 0.0, False: 0.0}

    @staticmethod
    def of(engine: Engine) -> Notifier:
        """Return the notifier of an engine."""
        return _notifiers.get(engine) or _notifiers.setdefault(engine, Notifier())

    def for_send(self, *, commits: bool) -> When:
        """Return the value of `:notify` for a send that begins now."""
        if not self._has_listeners:
            return "never"
        if commits:
            return "in turn of statements"
        return "always" if self._is_due(commits=False) else "in turn of transactions"

    def after_write(self, execute: Callable[[str], Any], *, commits: bool, has_notified: bool) -> None:
        """Notify after an operation that can have made messages available. `execute`: runs a statement.

        With `commits`, errors are ignored. Otherwise, they are raised: the server has rolled back the transaction.
        """
        with suppress(*ERRORS) if commits else nullcontext():
            if (now := time.monotonic()) >= self._next_check:
                self._next_check = now + CHECK_INTERVAL
                [self._has_listeners] = execute(IS_HELD).fetchone()
            if self._has_listeners and not has_notified and self._is_due(commits=commits):
                execute(NOTIFY_AND_COMMIT if commits else NOTIFY)

    def _is_due(self, *, commits: bool) -> bool:
        """Whether the interval since the last notification without the lock is over. If so, the next one begins."""
        if (now := time.monotonic()) < self._next_notification[commits]:
            return False
        self._next_notification[commits] = now + (NOTIFY_INTERVAL if commits else TRANSACTION_NOTIFY_INTERVAL)
        return True


_notifiers: WeakKeyDictionary[Engine, Notifier] = WeakKeyDictionary()
