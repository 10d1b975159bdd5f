"""Operations that wait for a connection of the pool still finish when their repository is closed."""

import asyncio

import pytest
from sqlalchemy import AsyncAdaptedQueuePool, MetaData, event
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from qstore import AsyncLocalQueueRepository, mount
from qstore.backends.database.mounted_pools import opened_by_qstore
from tests.support.databases import empty_database
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


@pytest.mark.postgresql
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_a_burst_of_sends_finishes_after_close(url, driver):
    async def use():
        queue = await AsyncLocalQueueRepository.open(url.set(drivername=f"postgresql+{driver}"))
        sends = asyncio.gather(*(queue.send("text") for _ in range(60)))
        await asyncio.sleep(0)
        await queue.close()
        assert len(set(await sends)) == 60

    asyncio.run(use())


@pytest.mark.parametrize("driver", ["sqlite+aiosqlite", on_postgresql("postgresql+asyncpg")])
def test_the_last_waiting_operation_closes_the_connection(tmp_path, driver):
    stores = mount(metadata := MetaData())

    async def use(engine):
        opened_by_qstore.add(engine.dialect)  # as `open` does, which has no option for a pool of one on SQLite
        kv, connections, is_taken = stores.localkv(engine), set(), asyncio.Event()
        event.listen(engine.pool, "connect", lambda connection, _: connections.add(connection))
        event.listen(engine.pool, "close", lambda connection, _: connections.remove(connection))
        event.listen(engine.pool, "checkout", lambda *_: is_taken.set())
        reads = asyncio.gather(*(kv.get("key") for _ in range(5)))
        await is_taken.wait()
        await greenlet_spawn(kv._sync._database.dispose)
        assert await reads == [None] * 5
        assert not connections

    with empty_database(driver.partition("+")[0], tmp_path / "shop.sqlite") as sync:
        metadata.create_all(sync)
        pool = {"poolclass": AsyncAdaptedQueuePool, "pool_size": 1, "max_overflow": 0}
        asyncio.run(use(create_async_engine(sync.url.set(drivername=driver), **pool)))
