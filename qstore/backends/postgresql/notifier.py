"""Tells waiting processes that there are new messages, with PostgreSQL's NOTIFY.

NOTIFY takes a lock on the whole server until its transaction has committed. If each of 16 senders notified, they would
reach a tenth of their rate. So a send notifies only if its transaction gets an advisory lock without waiting. The
statement that writes the message tries to take this lock.

A caller's transaction can keep that lock for long, or roll back. So each process also notifies five times a second
without the lock. Other operations that make messages available notify in a statement of their own, at intervals.

A notification is only a hint to poll for messages. A process that was notified polls again within 0.2 s, and so finds
the messages that had no notification of their own. If no process listens, no notifications are sent.

Queues and feeds have a channel each, with its own locks and intervals, so that neither makes the other poll. The
notification of a feed can have a payload, which says which readers to poll first.
"""

import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, Literal
from weakref import WeakKeyDictionary

from sqlalchemy import Engine

from qstore.backends.database.error_kinds import ERRORS

NOTIFY_INTERVAL = 0.01
"""Seconds between two notifications without the lock, after a commit of qstore."""

TRANSACTION_NOTIFY_INTERVAL = 0.2
"""Seconds between two notifications without the lock, in transactions of the caller."""

CHECK_INTERVAL = 1.0
"""Seconds after which a process checks again whether another process listens."""

When = Literal["never", "always", "in turn of transactions", "in turn of statements"]
"""When a send notifies. "In turn" means only if it gets an advisory lock without waiting.

Statements that commit by themselves use a separate lock, so that a long transaction cannot keep them from notifying.
"""


class Channel:
    """A channel of LISTEN and NOTIFY, with its SQL. It uses three advisory locks, from the number `first_lock` on.

    `payload`: the SQL for the payload of `notify_in_write`.
    """

    def __init__(self, name: str, first_lock: int, payload: str = "''") -> None:
        self.name = name
        self.hold_lock = f"SELECT pg_advisory_lock_shared(1903391333, {first_lock})"
        """A process that listens holds this shared lock, which other processes can see."""
        self.is_held = f"""
    SELECT EXISTS (SELECT FROM pg_locks
      WHERE locktype = 'advisory' AND classid = 1903391333 AND objid = {first_lock} AND objsubid = 2
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))
"""
        self.notify = f"SELECT pg_notify('{name}', '')"
        self.notify_and_commit = f"SELECT set_config('synchronous_commit', 'off', true), pg_notify('{name}', '')"
        """This commit need not wait for the disk: if the server crashes, the listeners poll anyway."""
        self.notify_in_write = f"""(SELECT pg_notify('{name}', {payload}) WHERE CASE CAST(:notify AS text)
      WHEN 'in turn of transactions' THEN pg_try_advisory_xact_lock(1903391333, {first_lock + 1})
      WHEN 'in turn of statements' THEN pg_try_advisory_xact_lock(1903391333, {first_lock + 2})
      WHEN 'always' THEN true END) IS NULL"""
        """A column for the result of a write. The server evaluates it once for all rows. `:notify`: a `When`."""
        self.notifiers: WeakKeyDictionary[Engine, Notifier] = WeakKeyDictionary()


QUEUES = Channel("qstore", 0)
FEEDS = Channel("qstore_topics", 3, "CAST(:hint AS text)")

NOTIFY_IN_SEND = QUEUES.notify_in_write


class Notifier:
    """Decides whether a write on one engine sends a NOTIFY to wake the waiting processes.

    The methods take `commits`, which is true if each statement commits by itself, and false in a transaction.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._has_listeners = False
        self._next_check = 0.0
        self._next_notification = {True: 0.0, False: 0.0}

    @staticmethod
    def of(engine: Engine, channel: Channel = QUEUES) -> Notifier:
        """Return the notifier of an engine."""
        return channel.notifiers.get(engine) or channel.notifiers.setdefault(engine, Notifier(channel))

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
                [self._has_listeners] = execute(self._channel.is_held).fetchone()
            if self._has_listeners and not has_notified and self._is_due(commits=commits):
                execute(self._channel.notify_and_commit if commits else self._channel.notify)

    def _is_due(self, *, commits: bool) -> bool:
        """Whether the interval since the last notification without the lock is over. If so, the next one begins."""
        if (now := time.monotonic()) < self._next_notification[commits]:
            return False
        self._next_notification[commits] = now + (NOTIFY_INTERVAL if commits else TRANSACTION_NOTIFY_INTERVAL)
        return True
