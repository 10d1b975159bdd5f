"""The transactions that qstore begins on an application's PostgreSQL engine, with each driver."""

import asyncio

import asyncpg
import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncTransportRepository, TransportRepository
from tests.databases import empty_database


@pytest.fixture
def server(tmp_path):
    with empty_database("postgresql", tmp_path) as engine:
        TransportRepository.open(engine.url).close()
        yield engine


def with_asyncpg(server, use):
    async def run():
        engine = create_async_engine(server.url.set(drivername="postgresql+asyncpg"))
        try:
            return await use(engine)
        finally:
            await engine.dispose()

    return asyncio.run(run())


def test_a_read_only_connection_of_asyncpg_stays_usable(server):
    async def use(engine):
        assert await AsyncTransportRepository(engine.execution_options(postgresql_readonly=True)).redrive() == 0
        async with engine.connect() as connection:
            return await connection.scalar(text("SELECT 1"))

    assert with_asyncpg(server, use) == 1


def test_a_cancelled_begin_waits_for_no_further_statement(server, monkeypatch):
    statements = []

    async def stay_silent(*_):
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async def use(engine):
        await (queue := AsyncTransportRepository(engine)).redrive()
        event.listen(engine.sync_engine, "before_cursor_execute", lambda *given: statements.append(given[2]))
        monkeypatch.setattr(asyncpg.Connection, "execute", stay_silent)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.ensure_future(queue.redrive())

    with_asyncpg(server, use)
    assert statements == []
