"""Calls a function with the sqlite3 connection inside an aiosqlite connection, in one trip to aiosqlite's thread.

A trip costs more CPU time than most statements, and SQLAlchemy makes three or four trips for each statement.
"""

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import copy_context
from typing import Any

from qstore.backends.database.cancellation import run_in_background, wait_for

_COLUMN = "qstore_call"
"""The name by which the row factory recognizes its own statement."""


async def call_in_thread[R](driver: Any, function: Callable[[sqlite3.Cursor], R]) -> R:
    """Call a function in the thread of an aiosqlite connection, with a cursor whose rows are tuples.

    A row factory is the public way to run code in that thread. A cancelled task waits until the function has ended, so
    that its clean-up sees the final state of the connection.
    """
    context = copy_context()
    usual_factory = driver.row_factory

    def call(selecting: sqlite3.Cursor, row: tuple[Any, ...]) -> Any:
        if selecting.description[0][0] != _COLUMN:  # another task's statement was ahead in the thread's queue
            return row if usual_factory is None else usual_factory(selecting, row)
        with closing(plain_cursor(selecting.connection)) as cursor:
            return context.run(function, cursor)

    driver.row_factory = call
    try:
        results: list[R] = await driver.execute_fetchall(f"SELECT 1 AS {_COLUMN}")
    except asyncio.CancelledError:
        await wait_for(run_in_background(driver.execute_fetchall("SELECT 1")))  # the thread keeps the order of calls
        raise
    finally:
        with suppress(ValueError):  # the connection was closed
            driver.row_factory = usual_factory
    return results[0]


def plain_cursor(connection: sqlite3.Connection) -> sqlite3.Cursor:
    """Return a cursor whose rows are tuples, whatever row factory the application has set."""
    cursor = connection.cursor()
    cursor.row_factory = None
    return cursor
