"""Tells waiting processes that there are new messages, with PostgreSQL's NOTIFY.

A notification is only a hint to look for messages. NOTIFY takes a lock on the whole server until its transaction has
committed, so that 16 publishers would reach a tenth of their rate. So a process notifies after its commit, and at most
every few milliseconds. If no process listens, it sends no notifications.

In a caller's transaction, the notification is part of the transaction, so it is sent less often. Messages that have no
notification of their own are found because a process that was notified looks again soon.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Engine

from qstore.backends.database.errors import ERRORS

CHANNEL = "qstore"

NOTIFY_INTERVAL, TRANSACTION_NOTIFY_INTERVAL = 0.01, 0.2
"""Seconds between two notifications of a process: after its own commits, and in transactions of the caller."""

CHECK_INTERVAL = 1.0
"""Seconds after which a process checks again whether another one listens."""

# A process that listens holds a shared advisory lock, which other processes can see.
HOLD_LOCK = "SELECT pg_advisory_lock_shared(1903391333, 0)"
IS_HELD = """
    SELECT EXISTS (SELECT FROM pg_locks
      WHERE locktype = 'advisory' AND classid = 1903391333 AND objid = 0 AND objsubid = 2
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))
"""

NOTIFY = f"SELECT pg_notify('{CHANNEL}', '')"

# This commit need not wait for the disk: if the server crashes, the listeners look for messages anyway.
NOTIFY_AND_COMMIT = f"SELECT set_config('synchronous_commit', 'off', true), pg_notify('{CHANNEL}', '')"


class _Notifier:
    next_check = next_notification = 0.0
    is_heard = False


_notifiers: WeakKeyDictionary[Engine, _Notifier] = WeakKeyDictionary()


def notify_listeners(engine: Engine, execute: Callable[[str], Any], *, commits: bool) -> None:
    """Notify the waiting processes after an operation that can have made messages available.

    `execute`: runs a statement. `commits`: it also commits, and errors are ignored. Otherwise, the caller's transaction
    contains the statement. An error is then raised, because the server has rolled back the transaction.
    """
    notifier = _notifiers.get(engine) or _notifiers.setdefault(engine, _Notifier())
    now = time.monotonic()
    with suppress(*ERRORS) if commits else nullcontext():
        if now >= notifier.next_check:
            notifier.next_check = now + CHECK_INTERVAL
            [notifier.is_heard] = execute(IS_HELD).fetchone()
        if notifier.is_heard and now >= notifier.next_notification:
            notifier.next_notification = now + (NOTIFY_INTERVAL if commits else TRANSACTION_NOTIFY_INTERVAL)
            execute(NOTIFY_AND_COMMIT if commits else NOTIFY)
