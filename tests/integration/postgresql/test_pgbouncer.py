"""All stores through PgBouncer in transaction pooling: `open(url, pooled=True)`."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, create_engine
from sqlalchemy.exc import DBAPIError

from qstore import (
    BackendUnsupported,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    StoreBusy,
    TransportRepository,
    migrate,
    open_engine,
    open_view,
)
from tests.support import postgres
from tests.support.backends import MOUNTED, TWINS
from tests.support.pgbouncer import left_in_sessions, pgbouncer

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


CLIENTS, CYCLES = 6, 5
STORES: dict[str, Any] = {
    "transport": TransportRepository,
    "localkv": LocalKvRepository,
    "localqueue": LocalQueueRepository,
}


@pytest.fixture
def pooled(url: URL) -> Iterator[URL]:
    """The URL that leads through PgBouncer. At the end, no other client finds a setting or a prepared statement."""
    with pgbouncer(url) as through:
        before = left_in_sessions(through)
        yield through
        assert left_in_sessions(through) == before


def _calls(store: str, client: int, cycle: int) -> list[Any]:
    """Return calls that use every kind of statement: one row, several rows, and several statements."""
    name = f"{client}-{cycle}"
    if store == "localkv":
        return [
            lambda kv: kv.put_many({name: b"1", f"{name}b": b"2"}, ttl=60),
            lambda kv: kv.increment("counter"),
            lambda kv: kv.get_many([name]),
            lambda kv: kv.delete(name),
        ]
    if store == "localqueue":
        return [
            lambda queue: queue.send_many([name, name]),
            lambda queue: queue.receive(2),
        ]
    return [
        lambda transport: transport.publish(name, "e"),
        lambda transport: transport.publish_many([(f"g{client}", "e", cycle % 5), (name, "e")]),
        lambda transport: transport.claim(f"w{client}", 60),
    ]


@pytest.mark.parametrize("store", STORES)
def test_threads_can_use_a_store(pooled: URL, store: str) -> None:
    with STORES[store].open(pooled, pooled=True, **_options(store)) as repository, ThreadPoolExecutor(CLIENTS) as pool:

        def work(client: int) -> None:
            for cycle in range(CYCLES):
                result: Any = None
                for call in _calls(store, client, cycle):
                    result = call(repository)
                if store != "localkv" and result:
                    repository.ack_many(result if isinstance(result, list) else [result])

        list(pool.map(work, range(CLIENTS)))


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("store", STORES)
def test_tasks_can_use_a_store(pooled: URL, store: str, driver: str) -> None:
    async def use() -> None:
        target = pooled.set(drivername=f"postgresql+{driver}")
        async with TWINS[STORES[store]].open(target, pooled=True, **_options(store)) as repository:

            async def work(client: int) -> None:
                for cycle in range(CYCLES):
                    result: Any = None
                    for call in _calls(store, client, cycle):
                        result = await call(repository)
                    if store != "localkv" and result:
                        await repository.ack_many(result if isinstance(result, list) else [result])

            await asyncio.gather(*(work(client) for client in range(CLIENTS)))

    asyncio.run(use())


def _options(store: str) -> dict[str, Any]:
    return {"event_type": str} if store == "transport" else {}


def test_stores_can_be_created_checked_and_removed() -> None:
    empty = postgres.empty_database()
    with pgbouncer(empty) as through:
        for kind in STORES.values():
            kind.open(through, pooled=True).close()
        engine = open_engine(through.update_query_dict({"pgbouncer": "true"}))
        assert migrate.check(engine) == ()
        migrate.repair(engine)
        migrate.downgrade(engine)
        migrate.upgrade(engine)
        engine.dispose()
        assert left_in_sessions(through) == set()


def test_a_repository_on_the_engine_of_an_application_works(pooled: URL) -> None:
    engine = create_engine(pooled, connect_args={"prepare_threshold": None})
    kv = LocalKvRepository(engine, naming=MOUNTED)
    for _ in range(8):
        kv.increment("k")
    assert kv.get("k") == b"8"
    engine.dispose()


def test_a_view_shows_the_stores_and_refuses_writes(pooled: URL) -> None:
    target = pooled.update_query_dict({"pgbouncer": "true"})
    with LocalKvRepository.open(target) as kv:
        kv.put("k", b"v")
    engine = open_engine(target, read_only=True)
    with pytest.raises(BackendUnsupported, match="read-only"):
        LocalKvRepository(engine).put("k", b"w")
    assert LocalKvRepository(engine).get("k") == b"v"
    engine.dispose()
    with open_view(target) as view:
        assert view.summary()
        with view.engine.connect() as connection, pytest.raises(DBAPIError):
            connection.exec_driver_sql("DELETE FROM qstore_localkv_kv")


def test_a_wait_for_a_lock_ends_with_store_busy(pooled: URL) -> None:
    with LocalKvRepository.open(pooled, pooled=True) as kv, postgres.connect(pooled) as other:
        kv.put("k", b"v")
        with other.transaction():
            other.execute("UPDATE qstore_localkv_kv SET value = 'w'")
            with pytest.raises(StoreBusy):
                kv.put("k", b"x")


def test_files_and_unknown_values_are_refused(tmp_path: Path) -> None:
    for kind in STORES.values():
        with pytest.raises(InvalidInput, match="PgBouncer") as caught:
            kind.open(tmp_path / "store.sqlite", pooled=True)
        assert caught.value.field == "pooled"
    assert not list(tmp_path.iterdir())
    with pytest.raises(InvalidInput, match="pgbouncer=true"):
        LocalKvRepository.open("postgresql:///nowhere?pgbouncer=yes")


def test_waiting_call_polls(pooled: URL) -> None:
    """Through PgBouncer, a process cannot listen to notifications."""
    with (
        LocalQueueRepository.open(pooled, pooled=True) as queue,
        LocalQueueRepository.open(pooled, pooled=True) as other,
        ThreadPoolExecutor(1) as pool,
    ):
        waiting = pool.submit(queue.receive, wait=60)
        other.send("text", delay=0.2)
        assert [message.payload for message in waiting.result()] == ["text"]


def test_waiting_call_on_the_engine_of_an_application_polls(pooled: URL) -> None:
    engine = create_engine(pooled, connect_args={"prepare_threshold": None})
    queue = LocalQueueRepository(engine, naming=MOUNTED)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(queue.receive, wait=60)
        queue.send("text", delay=0.2)
        assert [message.payload for message in waiting.result()] == ["text"]
    engine.dispose()
