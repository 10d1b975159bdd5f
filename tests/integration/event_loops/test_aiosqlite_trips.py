"""A write in the application's transaction takes few trips to aiosqlite's thread, and stays visible and atomic."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiosqlite
import pytest
from sqlalchemy import Connection, event
from sqlalchemy.exc import DatabaseError, PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncConnection, create_async_engine

from qstore import AsyncLocalKvRepository, AsyncLocalQueueRepository, LocalQueueRepository, migrate
from qstore.localkv import sweep
from tests.support.backends import MOUNTED
from tests.support.cancelling import Tracing
from tests.support.write_lock import is_free

pytestmark = pytest.mark.slow


@asynccontextmanager
async def connected(path: Path, tracing: Tracing | None = None, **connect_args: Any) -> AsyncIterator[AsyncConnection]:
    """Return a connection that has already sent and committed one message."""
    engine = create_async_engine(f"sqlite+aiosqlite:///{path}", connect_args=connect_args)
    if tracing is not None:
        tracing.attach(engine)
    try:
        await migrate.upgrade_async(engine, naming=MOUNTED)
        async with engine.connect() as connection:
            await send(connection)
            await connection.commit()
            yield connection
    finally:
        await engine.dispose()


async def send(connection: AsyncConnection) -> int:
    return await AsyncLocalQueueRepository(connection, naming=MOUNTED).send("text")


async def driver_of(connection: AsyncConnection) -> Any:
    return (await connection.get_raw_connection()).driver_connection


async def put(connection: AsyncConnection) -> bool:
    return await AsyncLocalKvRepository(connection, naming=MOUNTED).put("key", b"value")


@pytest.mark.parametrize("write", [send, put])
@pytest.mark.parametrize("check_same_thread", [False, True])
def test_the_lock_takes_one_trip_and_listeners_see_the_insert(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, check_same_thread: bool, write: Any
) -> None:
    monkeypatch.setattr(sweep, "draw", lambda: 1)
    trips, seen = list[object](), list[str]()
    execute: Any = aiosqlite.Connection._execute  # every trip passes this private method

    def counted(driver: Any, function: Any, *args: Any, **named: Any) -> Any:
        trips.append(function)
        return execute(driver, function, *args, **named)

    async def main() -> None:
        async with connected(tmp_path / "app.sqlite", check_same_thread=check_same_thread, timeout=7) as connection:
            driver = await driver_of(connection)
            driver.row_factory = sqlite3.Row
            event.listen(connection.sync_engine, "before_cursor_execute", lambda *it: seen.append(it[2].split()[0]))
            monkeypatch.setattr(aiosqlite.Connection, "_execute", counted)
            for _ in ("the send begins the transaction", "the transaction has begun"):
                trips.clear()
                await write(connection)
                assert len(trips) <= 1 + 3  # SQLAlchemy takes three for the INSERT
            assert seen == ["INSERT", "INSERT"]
            assert not is_free(tmp_path / "app.sqlite")
            [row] = await driver.execute_fetchall("PRAGMA busy_timeout")
            assert row["timeout"] == 7000

    asyncio.run(main())


@pytest.mark.parametrize("options", [{}, {"if_not_exists": True}])
def test_a_put_whose_sweep_fails_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: Any) -> None:
    def authorize(action: int, *_: object) -> int:
        return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_DELETE else sqlite3.SQLITE_OK

    async def main() -> None:
        async with connected(tmp_path / "app.sqlite") as connection:
            kv = AsyncLocalKvRepository(connection, naming=MOUNTED)
            driver = await driver_of(connection)
            await driver._execute(driver._conn.set_authorizer, authorize)
            with pytest.raises(DatabaseError, match="not authorized"):
                await kv.put("key", b"value", **options)
            await connection.commit()
            assert await kv.get("key") is None

    monkeypatch.setattr(sweep, "draw", lambda: 0)
    asyncio.run(main())


def test_error_of_a_savepoint_is_an_error_of_sqlalchemy(tmp_path: Path) -> None:
    def authorize(action: int, *_: object) -> int:
        return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_SAVEPOINT else sqlite3.SQLITE_OK

    async def main() -> None:
        async with connected(tmp_path / "app.sqlite") as connection:
            driver = await driver_of(connection)
            await driver._execute(driver._conn.set_authorizer, authorize)  # public only since aiosqlite 0.22
            with pytest.raises(DatabaseError, match="not authorized"):
                await AsyncLocalQueueRepository(connection, naming=MOUNTED).send_many(["text", "text"])
            assert not connection.invalidated

    asyncio.run(main())


@pytest.mark.parametrize("statement", ["SAVEPOINT", "RELEASE", "INSERT"])
def test_sync_call_that_is_cancelled_at_a_statement_cannot_be_committed(tmp_path: Path, statement: str) -> None:
    """Nothing shields a sync repository in `run_sync` from a cancellation."""

    def write(connection: Connection) -> object:
        queue = LocalQueueRepository(connection, naming=MOUNTED)
        if statement == "INSERT":
            return queue.send("text")  # it needs no savepoint
        return queue.send_many(["text", "text"])

    async def main() -> None:
        tracing, loop = Tracing(), asyncio.get_running_loop()
        async with connected(tmp_path / "app.sqlite", tracing) as connection:
            task = asyncio.ensure_future(connection.run_sync(write))

            def cancel_once() -> None:  # SQLite reports an INSERT again for each of its triggers
                if not task.cancelling():
                    task.cancel()

            tracing.on_statement = lambda sql: sql.startswith(statement) and loop.call_soon_threadsafe(cancel_once)
            with pytest.raises(asyncio.CancelledError):
                await task
            with pytest.raises(PendingRollbackError):
                await connection.commit()
            await connection.rollback()
            assert await send(connection) == 2

    asyncio.run(main())
