"""A worker goes on after errors, and renews its leases whatever its handlers do."""

import asyncio
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from qstore import AsyncLocalQueueRepository, AsyncWorker
from qstore.worker.runtime import Greenlets, Threads
from tests.support.conditions import PATIENCE, wait_until
from tests.support.databases import async_url
from tests.support.marks import exhaustive, marked, on_mysql
from tests.support.shop import EMPTIED, STORES, Shop, id_of, shop_on
from tests.worker.running import Running, lock_ends

pytestmark = pytest.mark.slow


def test_an_unknown_error_does_not_end_a_worker_that_has_started(
    file_shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors: list[Exception] = []
    for kind in (Threads, Greenlets):

        def claim(self: Any, *args: Any, claim: Any = kind.claim, **named: Any) -> Any:
            if errors:
                raise errors.pop()
            return claim(self, *args, **named)

        monkeypatch.setattr(kind, "claim", claim)
    file_shop.send("a", "a")
    running = Running(file_shop.worker(lambda _: errors.append(RuntimeError("no primary")), in_session=False))
    wait_until(lambda: "no primary" in caplog.text and not file_shop.waiting())
    running.stop()


def test_a_worker_stops_although_a_call_of_the_store_never_returns(
    tmp_path: Path, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def hang(*_: Any, **__: Any) -> list[Any]:
        has_begun.set()
        may_end.wait(2 * PATIENCE)
        return []

    monkeypatch.setattr(Threads, "claim", hang)
    monkeypatch.setattr("qstore.worker.loop.LONGEST_ENDING", 0.2)
    with shop_on(database, tmp_path, "localqueue") as shop:
        running = Running(shop.worker(print, in_session=False, grace=0))
        assert has_begun.wait(PATIENCE)
        running.stop()
        may_end.set()


def wait_for_renewals(shop: Shop, count: int = 2) -> None:
    seen = set[str]()

    def has_enough() -> bool:
        seen.add(str(lock_ends(shop)[0]))
        return len(seen) > count

    wait_until(has_enough)


@pytest.mark.usefixtures("frequent_renewals")
def test_leases_are_renewed_although_the_handlers_have_all_connections(tmp_path: Path, server: str, store: str) -> None:
    with shop_on(server, tmp_path, store) as shop:
        small = Shop(create_engine(shop.engine.url, pool_size=1, max_overflow=0), server, store, awaited=False)

        def handle(session: Session, _message: Any) -> None:
            session.execute(text("SELECT 1"))
            wait_for_renewals(shop)

        shop.send("a")
        assert small.worker(handle, max_attempts=1).drain() == 1
        assert shop.dead_letters() == []
        small.engine.dispose()


@pytest.mark.usefixtures("frequent_renewals")
def test_leases_are_renewed_after_a_rollback_and_while_other_sessions_write(
    tmp_path: Path, database: str, store: str
) -> None:
    """On SQLite, the other handlers hold the write lock nearly all the time."""
    has_ended = threading.Event()

    def handle(session: Session, message: Any) -> None:
        session.execute(text("SELECT 1"))
        if id_of(message) == first:
            session.rollback()
            wait_for_renewals(shop)
            has_ended.set()
        elif not has_ended.wait(0.02):
            queue = shop.queue.within(session)
            _ = queue.publish(message.group_id, message.event) if store == "transport" else queue.send("again")

    with shop_on(database, tmp_path, store) as shop:
        first, *_ = shop.send("a", "b", "c", "d")
        shop.worker(handle, concurrency=4, max_attempts=1).drain()
        assert (has_ended.is_set(), shop.dead_letters()) == (True, [])


@pytest.mark.timing
def test_a_warning_names_a_blocked_event_loop(place: str, caplog: pytest.LogCaptureFixture) -> None:
    async def block(_message: Any) -> None:
        time.sleep(0.7)  # noqa: ASYNC251  this is the fault of the handler

    async def main() -> None:
        async with AsyncLocalQueueRepository.open(place) as queue:
            await queue.send("order 17")
            await AsyncWorker(queue, block, visibility=0.3).drain()

    asyncio.run(main())
    assert "event loop was blocked" in caplog.text


@pytest.mark.timing
def test_the_warning_about_a_busy_event_loop_comes_before_the_lease_expires(
    place: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def crawl(_message: Any) -> None:
        for _ in range(8):  # less than the lease
            time.sleep(0.35)  # noqa: ASYNC251  this is the fault of the handler
            await asyncio.sleep(0)
        warnings.append(caplog.text)

    async def main() -> None:
        async with AsyncLocalQueueRepository.open(place) as queue:
            await queue.send("order 17")
            await AsyncWorker(queue, crawl, visibility=3).drain()

    warnings: list[str] = []
    asyncio.run(main())
    assert "event loop was blocked" in warnings[0]


@pytest.mark.timing
@pytest.mark.usefixtures("frequent_renewals")
@pytest.mark.parametrize(
    "driver",
    [
        marked("asyncpg", pytest.mark.postgresql),
        marked("psycopg", pytest.mark.postgresql),
        exhaustive(on_mysql("asyncmy")),
    ],
)
def test_a_renewal_takes_few_turns_of_the_event_loop(tmp_path: Path, store: str, driver: str) -> None:
    expiry = "lock_expiry" if store == "transport" else "visible_at"
    query, turns = f"SELECT {expiry} FROM qstore_{store}_messages", []

    async def crawl(_message: Any) -> None:
        first = shop.rows(query)
        while shop.rows(query) == first:
            turns.append(1)
            time.sleep(0.1)  # noqa: ASYNC251  the server answers within one turn
            await asyncio.sleep(0)

    async def main() -> None:
        engine = create_async_engine(shop.engine.url if driver == "psycopg" else async_url(shop.engine.url))
        await AsyncWorker(getattr(STORES, store)(engine), crawl).drain()
        await engine.dispose()

    with shop_on("mysql" if driver == "asyncmy" else EMPTIED, tmp_path, store) as shop:
        shop.send("a")
        asyncio.run(main())
    # Each round trip takes two turns. MySQL needs seven to lock and renew a message and its group.
    assert 0 < len(turns) <= (24 if (driver, store) == ("asyncmy", "transport") else 14)


def test_a_busy_worker_stays_healthy(tmp_path: Path, database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.worker.background.renewal.CHECK_INTERVAL", 0)

    def handle(_message: Any) -> None:
        claimed_at = worker._worker_loop.queues[0].consumer.reached_at
        wait_until(lambda: worker._worker_loop.queues[0].consumer.reached_at > claimed_at)
        assert worker.is_healthy

    with shop_on(database, tmp_path, "localqueue") as shop:
        shop.send("a")
        worker = shop.worker(handle, in_session=False, visibility=3600, max_attempts=1)
        assert (worker.drain(), shop.dead_letters(), worker.is_healthy) == (1, [], False)
