"""A worker calls the functions of `periodic` beside its handlers."""

import asyncio
import math
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, QueuePool

from qstore import AsyncLocalQueueRepository, AsyncWorker, InvalidInput, write_session
from tests.support.conditions import PATIENCE, wait_until
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive
from tests.support.shop import STORES, Shop, also_on_server, shop_on
from tests.worker.running import lock_ends

pytestmark = pytest.mark.slow


@pytest.fixture(params=also_on_server("open_engine"))
def one_shop(request: pytest.FixtureRequest, tmp_path: Path, awaited: bool) -> Iterator[Shop]:
    with shop_on(request.param, tmp_path, "localqueue", awaited=awaited) as shop:
        yield shop


@pytest.mark.parametrize("database", ["sqlite", "open_engine", POSTGRESQL, exhaustive(MYSQL)])
def test_function_is_called_when_due_while_all_handlers_are_busy(tmp_path: Path, database: str, awaited: bool) -> None:
    is_busy, has_counted = threading.Event(), threading.Event()
    rare: list[Engine] = []

    def count(engine: Engine) -> timedelta:
        with write_session(engine) as session:
            if is_busy.is_set() and STORES.localkv(session).increment("calls") == 3:
                has_counted.set()
        return timedelta(milliseconds=1)

    def once(engine: Engine) -> float:
        rare.append(engine)
        return math.inf

    def wait(_message: Any) -> None:
        is_busy.set()
        has_counted.wait(PATIENCE)
        worker.stop()

    with shop_on(database, tmp_path, "localqueue", awaited=awaited) as shop:
        shop.send("a")
        worker = shop.worker(wait, in_session=False, periodic=[count, once])
        worker.run()
        assert STORES.localkv(shop.engine).increment("calls", 0) >= 3
        [engine] = rare
        assert engine.pool is not shop.engine.pool
        assert not isinstance(engine.pool, QueuePool) or engine.pool.checkedin() == 0


@pytest.mark.parametrize("database", also_on_server("open_engine"))
@pytest.mark.usefixtures("frequent_renewals")
def test_slow_function_does_not_delay_the_renewal_of_leases(tmp_path: Path, database: str) -> None:
    renewed, ends = threading.Event(), set[str]()

    def wait_for_renewal(_engine: Engine) -> float:
        try:
            wait_until(shop.leased)
            first = lock_ends(shop)
            wait_until(lambda: lock_ends(shop) != first)
            ends.add(str(lock_ends(shop)))
        finally:
            renewed.set()
            worker.stop()
        return 3600

    with shop_on(database, tmp_path, "localqueue") as shop:
        shop.send("a")
        worker = shop.worker(lambda _: renewed.wait(), in_session=False, periodic=[wait_for_renewal])
        worker.run()
    assert ends


def test_error_is_logged_and_the_function_is_called_again(
    one_shop: Shop, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.worker.background.periodic.SHORTEST_PAUSE", 0.001)
    results: Iterator[Callable[[], object]] = iter(
        [lambda: 1 / 0, lambda: -1, lambda: None, lambda: worker.stop() or 0]
    )
    worker: Any = one_shop.worker(print, periodic=[lambda _: next(results)()])
    worker.run()
    first, second = (each.getMessage() for each in caplog.records if each.levelname == "ERROR")
    assert "ZeroDivisionError" in first
    assert "the seconds until the next call" in second


def test_drain_calls_no_function(one_shop: Shop) -> None:
    calls: list[Engine] = []
    one_shop.send("a")
    assert one_shop.worker(lambda *_: None, periodic=[calls.append]).drain() == 1
    assert calls == []


def test_function_runs_in_a_thread_if_the_driver_would_block_the_event_loop(tmp_path: Path) -> None:
    threads = []

    async def main() -> None:
        def note(_engine: Engine) -> float:
            threads.append(threading.current_thread())
            worker.stop()
            return 3600

        async def ignore(_message: Any) -> None: ...

        async with AsyncLocalQueueRepository.open(tmp_path) as queue:
            worker = AsyncWorker(queue, ignore, periodic=[note])
            await worker.run()

    asyncio.run(main())
    [thread] = threads
    assert thread is not threading.current_thread()


def test_periodic_must_be_a_list_of_sync_functions(tmp_path: Path) -> None:
    async def tick(_engine: Engine) -> None: ...

    with shop_on("open_engine", tmp_path, "localqueue") as shop:
        for wrong in (print, [60], [tick]):
            with pytest.raises(InvalidInput, match="periodic"):
                shop.worker(print, periodic=wrong)
