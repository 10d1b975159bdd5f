"""Async stores on PostgreSQL in several event loops, and when they are closed."""

import asyncio
import gc
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import URL

from qstore import (
    AsyncLocalKvRepository,
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    QstoreError,
    migrate,
    open_async_engine,
)
from tests.support import postgres

# An event loop that ends while a store is open leaves connections behind, of which Python warns.
pytestmark = [pytest.mark.slow, pytest.mark.postgresql, pytest.mark.filterwarnings("ignore::ResourceWarning")]

WRITES: dict[Any, Any] = {
    AsyncTransportRepository: lambda store, n: store.claim(f"w{n}"),
    AsyncLocalKvRepository: lambda store, n: store.put(f"k{n}", b"v"),
    AsyncLocalQueueRepository: lambda store, n: store.send(f"p{n}"),
}
each_store = pytest.mark.parametrize("kind", WRITES, ids=lambda kind: kind.__name__)


@pytest.fixture(params=["psycopg", "asyncpg"])
def target(url: URL, request: pytest.FixtureRequest) -> Iterator[URL]:
    yield url.set(drivername=f"postgresql+{request.param}")
    gc.collect()  # the warnings of this test


async def _write(store: Any, calls: int = 30) -> None:
    """More calls at once than the pool has connections, so that some of them wait for a connection."""
    await asyncio.gather(*(WRITES[type(store)](store, n) for n in range(calls)))


def _sessions(url: URL) -> list[Any]:
    """Return what the other sessions are doing, except for earlier calls, whose sessions may be ending."""
    with postgres.connect(url) as connection:
        others = "datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        others += " AND position('pg_stat_activity' IN query) = 0"
        columns = "state, wait_event_type, wait_event, backend_start, state_change, query"
        return connection.execute(f"SELECT {columns} FROM pg_stat_activity WHERE {others}".encode()).fetchall()


def _assert_no_session_is_left(url: URL) -> None:
    gc.collect()
    deadline = time.monotonic() + 10
    while (left := _sessions(url)) and time.monotonic() < deadline:
        time.sleep(0.02)
    assert left == []


@each_store
def test_a_store_works_in_a_second_event_loop_and_can_be_closed_in_a_third(target: URL, kind: Any) -> None:
    async def first() -> Any:
        store = await kind.open(target)
        await _write(store)
        return store

    store = asyncio.run(first())
    asyncio.run(_write(store))
    asyncio.run(store.close())
    _assert_no_session_is_left(target)


def test_an_engine_that_qstore_opened_works_in_a_second_event_loop(target: URL) -> None:
    engine = open_async_engine(target)
    for _ in range(2):
        asyncio.run(migrate.upgrade_async(engine))
        asyncio.run(_write(AsyncLocalKvRepository(engine)))
    asyncio.run(_closed(engine))


async def _closed(engine: Any) -> None:
    await AsyncLocalKvRepository(engine).get("k")
    await engine.dispose()


def test_a_store_is_refused_in_a_second_event_loop_while_the_first_one_is_running(target: URL) -> None:
    async def use() -> None:
        async with AsyncLocalKvRepository.open(target) as kv:
            await kv.put("k", b"v")
            errors: list[BaseException] = []

            def other_thread() -> None:
                try:
                    asyncio.run(_write(kv))
                except QstoreError as error:
                    errors.append(error)

            thread = threading.Thread(target=other_thread)
            thread.start()
            await asyncio.to_thread(thread.join)
            assert "another event loop" in str(errors)
            assert await kv.get("k") == b"v"

    asyncio.run(use())


@each_store
def test_a_cancelled_close_closes_all_connections(target: URL, kind: Any) -> None:
    async def use() -> None:
        store = await kind.open(target)
        await _write(store)
        closing = asyncio.ensure_future(store.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.gather(closing, return_exceptions=True)
        assert closing.cancelled()

    asyncio.run(use())
    _assert_no_session_is_left(target)


@each_store
def test_a_cancelled_open_closes_all_connections(target: URL, kind: Any) -> None:
    async def use() -> None:
        for pause in (0, 0.005, 0.01, 0.02, 0.05):
            opening = asyncio.ensure_future(kind.open(target))
            await asyncio.sleep(pause)
            opening.cancel()
            await asyncio.wait([opening])
            if not opening.cancelled():
                await opening.result().close()

    asyncio.run(use())
    _assert_no_session_is_left(target)
