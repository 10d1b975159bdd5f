"""The backoff with which qstore repeats its own transaction after a conflict."""

import asyncio
import time

from sqlalchemy import Dialect

from qstore.compat.sqlalchemy.greenlets import await_only

RETRY_DELAYS = tuple(0.002 * 2 ** min(attempt, 6) for attempt in range(20))
"""Exponential backoff after a deadlock or serialization failure: the upper limits of the random delays, in seconds."""


def sleep(dialect: Dialect, seconds: float) -> None:
    """Sleep. With an async driver, this does not block the event loop."""
    if dialect.is_async:
        await_only(asyncio.sleep(seconds))
    else:
        time.sleep(seconds)
