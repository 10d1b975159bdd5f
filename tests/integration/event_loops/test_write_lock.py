"""Async sessions of one SQLite engine wait for the write lock."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from qstore import AsyncLocalQueueRepository, async_write_session, migrate
from tests.support.backends import MOUNTED

pytestmark = pytest.mark.slow


@pytest.mark.timing
def test_session_with_the_write_lock_can_write_again_while_another_one_waits(tmp_path: Path) -> None:
    async def main() -> list[int]:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.sqlite'}")
        await migrate.upgrade_async(engine, naming=MOUNTED)

        async def send() -> int:
            async with AsyncSession(engine) as session, session.begin():
                return await AsyncLocalQueueRepository(session, naming=MOUNTED).send("second")

        async with AsyncSession(engine) as session, session.begin():
            queue = AsyncLocalQueueRepository(session, naming=MOUNTED)
            await queue.send("first")
            waiting = asyncio.ensure_future(send())
            await asyncio.sleep(0.2)
            await queue.send("first again")
        sent = await waiting  # StoreBusy if the first session had to wait for this one
        await engine.dispose()
        return [sent]

    assert asyncio.run(main()) == [3]


def test_a_cancellation_during_any_statement_stays_a_cancellation(tmp_path: Path) -> None:
    async def main() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.sqlite'}")

        async def wait() -> None:
            async with async_write_session(engine):
                pass

        for steps in range(1, 40):
            async with engine.connect():  # the cancellation is not meant for connecting
                pass
            waiting = asyncio.ensure_future(wait())
            for _ in range(steps):
                await asyncio.sleep(0.00001)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
        await engine.dispose()

    with closing(sqlite3.connect(tmp_path / "shop.sqlite", isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        asyncio.run(main())
