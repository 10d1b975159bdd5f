"""qstore calls functions in the thread of an aiosqlite connection, and leaves the connection as it was."""

import asyncio
import sqlite3
import threading
from typing import Any

import aiosqlite
import pytest

from qstore.backends.sqlite.aiosqlite_calls import call_in_thread


def select_two(cursor: sqlite3.Cursor) -> list[Any]:
    return cursor.execute("SELECT 2").fetchall()


def test_row_factory_of_the_application_applies_only_to_its_own_statements() -> None:
    async def main() -> None:
        async with aiosqlite.connect(":memory:") as driver:
            driver.row_factory = sqlite3.Row
            may_go_on = threading.Event()
            await driver.create_function("pause", 0, lambda: may_go_on.wait(20))
            calls = asyncio.gather(
                driver.execute_fetchall("SELECT pause()"),
                driver.execute_fetchall("SELECT 7 AS number"),  # it starts while qstore's row factory is set
                call_in_thread(driver, select_two),
            )
            await asyncio.sleep(0)
            may_go_on.set()
            _, [theirs], ours = await calls
            assert (theirs["number"], ours, driver.row_factory) == (7, [(2,)], sqlite3.Row)

    asyncio.run(main())


def test_row_factory_is_restored_if_the_function_never_starts() -> None:
    async def main() -> None:
        async with aiosqlite.connect(":memory:") as driver:
            await driver.set_progress_handler(lambda: 1, 1)
            with pytest.raises(sqlite3.OperationalError, match="interrupted"):
                await call_in_thread(driver, select_two)
            assert driver.row_factory is None

    asyncio.run(main())


def test_cancelled_task_waits_until_the_function_has_ended() -> None:
    may_go_on = threading.Event()

    def begin(cursor: sqlite3.Cursor) -> None:
        may_go_on.wait(20)
        cursor.execute("BEGIN")

    async def main() -> None:
        async with aiosqlite.connect(":memory:") as driver:
            task = asyncio.ensure_future(call_in_thread(driver, begin))
            for _ in range(10):  # anyio cancels a task at every await
                await asyncio.sleep(0)
                task.cancel()
            has_waited = not task.done()
            may_go_on.set()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert (has_waited, driver.in_transaction) == (True, True)

    asyncio.run(main())
