"""Writers on a SQLite engine of the application wait for the write lock, also if other writers are faster."""

import asyncio
import sqlite3
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, event, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase

import qstore
from qstore import Event, StoreBusy
from tests.support.cancelling import wait_until


class Base(DeclarativeBase):
    """The application's tables."""


stores = qstore.mount(Base)


def test_write_succeeds_if_the_lock_becomes_free_after_sqlite_has_given_up(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}", connect_args={"timeout": 0.1})
    Base.metadata.create_all(engine)
    transport = stores.transport(engine)
    transport.publish("group", Event(kind="first"))
    other = sqlite3.connect(tmp_path / "shop.sqlite", isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    event.listen(engine, "handle_error", lambda _: other.close())
    assert transport.publish("group", Event(kind="second")) == 2
    engine.dispose()


def test_only_the_first_of_the_waiting_async_writers_asks_sqlite_for_the_lock(tmp_path: Path) -> None:
    asked: list[int] = []

    def trace(driver: Any, _: object) -> None:
        number = id(driver)
        begun = lambda sql: asked.append(number) if sql == "BEGIN IMMEDIATE" else None  # noqa: E731  short
        driver.run_async(lambda connection: connection.set_trace_callback(begun))

    async def main() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.sqlite'}")
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        transport = stores.transport(engine)
        await transport.publish("group", Event(kind="first"))
        await engine.dispose()
        event.listen(engine.sync_engine, "connect", trace)
        other = sqlite3.connect(tmp_path / "shop.sqlite", isolation_level=None)
        other.execute("BEGIN IMMEDIATE")
        writes = [asyncio.ensure_future(transport.publish("group", Event(kind="second"))) for _ in range(10)]
        await wait_until(lambda: len(asked) >= 100, "writers ask for the lock")
        assert len(set(asked)) == 1
        other.close()
        assert sorted(await asyncio.gather(*writes)) == list(range(2, 12))
        await engine.dispose()

    asyncio.run(main())


def test_async_writer_that_has_lost_its_snapshot_does_not_wait_for_the_lock(tmp_path: Path) -> None:
    async def main() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.sqlite'}", connect_args={"timeout": 3600})
        async with engine.begin() as connection:
            await connection.exec_driver_sql("PRAGMA journal_mode = WAL")
            await connection.run_sync(Base.metadata.create_all)
        async with AsyncSession(engine) as session:
            await (await session.connection()).exec_driver_sql("BEGIN")
            await session.execute(select(stores.TransportMessage))
            await stores.transport(engine).publish("group", Event(kind="first"))
            with pytest.raises(StoreBusy, match="another connection has written"):
                await stores.transport(session).publish("group", Event(kind="second"))
        await engine.dispose()

    asyncio.run(main())
