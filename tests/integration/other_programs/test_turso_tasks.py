"""Tasks that use their session on a file that is open with turso."""

import asyncio
from pathlib import Path

import pytest

pytest.importorskip("turso", reason="the extra test-all contains it")

from sqlalchemy import Column, Integer, MetaData, Table, func, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

import qstore

pytestmark = pytest.mark.slow


def ledger_in(metadata: MetaData) -> Table:
    return Table("ledger", metadata, Column("id", Integer, primary_key=True))


def test_a_call_that_has_committed_a_write_is_not_retried(tmp_path: Path) -> None:
    metadata = MetaData()
    ledger = ledger_in(metadata)
    tasks = qstore.Tasks(metadata, defaults={"retry_delay": 0})

    @tasks.task
    def book(session: Session) -> None:
        session.execute(ledger.insert())
        session.commit()
        raise ConnectionError("the mail server is down")

    engine = qstore.open_engine(f"sqlite+turso:///{tmp_path}/shop.sqlite")
    try:
        metadata.create_all(engine)
        book.send(engine)
        tasks.worker(sessionmaker(engine)).drain()
        with engine.connect() as connection:
            assert connection.scalar(select(func.count(ledger.c.id))) == 1
    finally:
        engine.dispose()


def test_an_async_task_writes_through_its_session(tmp_path: Path) -> None:
    metadata = MetaData()
    ledger = ledger_in(metadata)
    tasks = qstore.Tasks(metadata)

    @tasks.task
    async def book(session: AsyncSession) -> None:
        await session.execute(ledger.insert())
        await session.commit()
        await session.execute(ledger.insert())

    async def count_entries_after_a_call() -> int | None:
        engine = qstore.open_async_engine(f"sqlite+turso:///{tmp_path}/shop.sqlite")
        try:
            async with engine.begin() as connection:
                await connection.run_sync(metadata.create_all)
            await book.send(engine)
            await tasks.worker(async_sessionmaker(engine)).drain()
            async with engine.connect() as connection:
                return await connection.scalar(select(func.count(ledger.c.id)))
        finally:
            await engine.dispose()

    assert asyncio.run(count_entries_after_a_call()) == 2
