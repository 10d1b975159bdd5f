"""An async operation obeys `pool_timeout` and cancellation while it waits for a connection."""

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

import qstore
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.database.side_pools import TwinPool
from tests.support import mysql, postgres
from tests.support.conditions import PATIENCE
from tests.support.databases import async_url
from tests.support.marks import MYSQL, POSTGRESQL

metadata = MetaData()
stores = qstore.mount(metadata)

OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "get": lambda bind: stores.localkv(bind).get("key"),
    "put": lambda bind: stores.localkv(bind).put("key", b"value"),
    "receive": lambda bind: stores.localqueue(bind).receive(),
}

pytestmark = pytest.mark.parametrize("bind_kind", ["engine", "session"])


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def url(request, tmp_path):
    server = {"postgresql": postgres, "mysql": mysql}.get(request.param)
    if server is None:
        yield f"sqlite+aiosqlite:///{tmp_path}/shop.sqlite"
        return
    url = server.empty_database()
    yield async_url(url)
    server.drop(url)


@asynccontextmanager
async def on_full_pool(url, bind_kind, pool_timeout):
    """Yield a bind whose operations find no connection. Afterwards, check that they have changed nothing."""
    engine = create_async_engine(url, pool_size=1, max_overflow=0, pool_timeout=pool_timeout)
    try:
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
        await stores.localqueue(engine).send("text")
        if bind_kind == "engine":
            async with AsyncEngine(on_mounted_pool(engine.sync_engine, TwinPool)).connect():
                yield engine
        else:
            async with engine.connect(), AsyncSession(engine) as session:
                yield session
        assert await stores.localkv(engine).get("key") is None
        [message] = await stores.localqueue(engine).receive()
        assert message.attempt == 1
    finally:
        await engine.dispose()


async def has_ended(call):
    done, _ = await asyncio.wait([call], timeout=PATIENCE)
    return bool(done)


def test_an_operation_raises_after_the_timeout_of_the_pool(url, bind_kind):
    async def main():
        async with on_full_pool(url, bind_kind, pool_timeout=0.01) as bind:
            for name, operation in OPERATIONS.items():
                call = asyncio.create_task(operation(bind))
                assert await has_ended(call), name
                with pytest.raises(qstore.StoreBusy, match="the connection pool timed out"):
                    call.result()

    asyncio.run(main())


def test_a_cancellation_ends_the_wait(url, bind_kind):
    async def main():
        async with on_full_pool(url, bind_kind, pool_timeout=3600) as bind:
            for name, operation in OPERATIONS.items():
                for steps in range(1, 6):
                    call = asyncio.create_task(operation(bind))
                    for _ in range(steps):
                        await asyncio.sleep(0)
                    call.cancel()
                    assert await has_ended(call), name
                    assert call.cancelled(), name

    asyncio.run(main())
