"""`get_or_compute` of `kv.cache`, and the arguments of a cache."""

import asyncio
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import datetime
from typing import Annotated
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, BeforeValidator, TypeAdapter
from sqlalchemy import event, make_url
from sqlalchemy.orm import Session

from qstore import (
    AsyncLocalKvRepository,
    BackendUnsupported,
    InvalidInput,
    LocalKvRepository,
    StoreBusy,
    StoreFull,
    open_async_engine,
    open_engine,
)
from qstore.localkv.caches import cache as caching
from qstore.localkv.caches.layout import digest
from qstore.localkv.lock_state import lock_keeper
from tests.support.awaiting import EventLoop
from tests.support.conditions import PATIENCE, wait_until
from tests.support.databases import async_url
from tests.support.processes import children
from tests.support.situations import disposed
from tests.support.twins import each_twin

only_sqlite = pytest.mark.parametrize("kv_url", ["sqlite"], indirect=True)

LOCK = f"qstore:lock:cache:prices:sha256:{digest('pear')}"


@pytest.fixture(params=["sync", "async"])
def get_or_compute(request, kv, kv_url):
    async def run_async(compute, options):
        async def compute_async():
            return compute()

        async with AsyncLocalKvRepository.open(kv_url) as localkv:
            return await localkv.cache("prices", object, ttl=60).get_or_compute("pear", compute_async, **options)

    def run(compute, **options):
        if request.param == "async":
            return asyncio.run(run_async(compute, options))
        return kv.cache("prices", object, ttl=60).get_or_compute("pear", compute, **options)

    return run


def fail_each_put(monkeypatch, error):
    monkeypatch.setattr(LocalKvRepository, "put", mock.Mock(side_effect=error))
    monkeypatch.setattr(AsyncLocalKvRepository, "put", mock.AsyncMock(side_effect=error))


@contextmanager
def read_only_cache(url, twin):
    """Yield a cache whose writes the database refuses. Its methods need no `await`."""
    if twin == "sync":
        with disposed(open_engine(url, read_only=True)) as engine:
            yield LocalKvRepository(engine).cache("prices", int, ttl=60)
        return
    with closing(EventLoop()) as loop:
        async_engine = open_async_engine(async_url(make_url(url)), read_only=True)
        try:
            yield loop.sync(AsyncLocalKvRepository(async_engine)).cache("prices", int, ttl=60)
        finally:
            loop.run(async_engine.dispose())


@only_sqlite
def test_none_is_computed_once_and_a_task_is_not_told_of_the_lock(get_or_compute):
    compute, keeper = mock.Mock(return_value=None), mock.Mock()
    keeper.close_later.return_value = False
    token = lock_keeper.set(lambda: keeper)
    assert [get_or_compute(compute, wait=PATIENCE) for _ in range(2)] == [None, None]
    lock_keeper.reset(token)
    assert compute.call_count == 1
    keeper.note_taken.assert_not_called()


@only_sqlite
def test_another_caller_computes_after_a_failure_or_a_death(get_or_compute, kv):
    with pytest.raises(ZeroDivisionError):
        get_or_compute(lambda: 1 / 0, wait=PATIENCE)
    assert kv.put(LOCK, b"dead", ttl=0.05, if_not_exists=True)
    assert get_or_compute(lambda: kv.get(LOCK) not in (None, b"dead"), wait=PATIENCE)


@only_sqlite
def test_a_caller_computes_by_itself_after_its_wait(get_or_compute, kv):
    kv.put(LOCK, b"slow")
    assert get_or_compute(lambda: 50, wait=0.01) == 50


@only_sqlite
@pytest.mark.parametrize("wait", [None, PATIENCE])
def test_a_busy_store_does_not_cost_the_computed_value(get_or_compute, monkeypatch, caplog, wait):
    fail_each_put(monkeypatch, StoreBusy("locked"))
    assert get_or_compute(lambda: 50, wait=wait) == 50
    assert "cannot store" in caplog.text


@pytest.mark.parametrize("wait", [None, PATIENCE])
@only_sqlite
def test_a_full_disk_does_not_cost_the_computed_value(get_or_compute, monkeypatch, caplog, wait):
    fail_each_put(monkeypatch, StoreFull("the disk is full"))
    assert get_or_compute(lambda: 50, wait=wait) == 50
    assert "the disk is full" in caplog.text
    assert "a file of their own" not in caplog.text


@pytest.mark.parametrize("wait", [None, PATIENCE])
@each_twin
def test_a_read_only_database_does_not_cost_the_computed_value(kv_url, twin, caplog, wait):
    with read_only_cache(kv_url, twin) as prices:
        compute = mock.Mock(return_value=50) if twin == "sync" else mock.AsyncMock(return_value=50)
        assert prices.get_or_compute("pear", compute, wait=wait) == 50
        with pytest.raises(BackendUnsupported):
            prices.put("pear", 50)
    assert "cannot store" in caplog.text
    assert "a file of their own" not in caplog.text


@pytest.mark.parametrize("wait", [None, PATIENCE])
@only_sqlite
def test_an_unsupported_set_up_is_still_raised(get_or_compute, monkeypatch, wait):
    fail_each_put(monkeypatch, BackendUnsupported("this driver is too old"))
    with pytest.raises(BackendUnsupported):
        get_or_compute(lambda: 50, wait=wait)


def test_only_a_busy_sqlite_file_gets_the_advice_of_another_file(kv, kv_url, monkeypatch, caplog):
    fail_each_put(monkeypatch, StoreBusy("locked"))
    kv.cache("prices", int, ttl=60).get_or_compute("pear", lambda: 50)
    has_advice = "a file of their own" in caplog.text
    assert has_advice == kv_url.startswith("sqlite")


def miss_ten_times(ready, url, is_async):
    def compute():
        wait_until(lambda: kv.get("callers") == b"30")
        time.sleep(0.1)  # gives the others the chance to compute too
        return kv.increment("computed")

    def call(_):
        kv.increment("callers")
        return kv.cache("prices", int, ttl=600).get_or_compute("pear", compute, wait=PATIENCE)

    async def call_all():
        async with AsyncLocalKvRepository.open(async_url(make_url(url))) as localkv:
            prices = localkv.cache("prices", int, ttl=600)
            await localkv.increment("callers", 10)
            calls = [
                prices.get_or_compute("pear", lambda: asyncio.to_thread(compute), wait=PATIENCE) for _ in range(10)
            ]
            return await asyncio.gather(*calls)

    caching.LOCK_TTL = PATIENCE
    with LocalKvRepository.open(url) as kv, ThreadPoolExecutor(10) as threads:
        return asyncio.run(call_all()) if is_async else list(threads.map(call, range(10)))


@pytest.mark.slow
def test_thirty_misses_in_three_processes_compute_once(kv_url):
    with children(*[(miss_ten_times, kv_url, is_async) for is_async in (False, False, True)]) as processes:
        assert [process.result() for process in processes] == [[1] * 10] * 3


@only_sqlite
def test_wrong_arguments_are_refused(kv, kv_engine):
    prices = kv.cache("prices", int, ttl=60)
    with Session(kv_engine) as session:
        calls = {
            "bind": lambda: kv.within(session).cache("prices", int, ttl=60),
            "name": lambda: kv.cache("prices:sha256:1", int, ttl=60),
            "ttl": lambda: kv.cache("prices", int, ttl=-1),
            "max_size": lambda: kv.cache("prices", int, ttl=60, max_size=1000),
            "key": lambda: prices.get(17),
            "wait": lambda: prices.get_or_compute("pear", int, wait=-1),
            "compute": lambda: prices.get_or_compute("pear", asyncio.sleep),
        }
        for field, call in calls.items():
            with pytest.raises(InvalidInput, match=field):
                call()


@only_sqlite
def test_a_value_on_which_a_validator_fails_is_a_miss(kv):
    kv.cache("prices", int, ttl=60).put("pear", 50)
    assert kv.cache("prices", Annotated[str, BeforeValidator(lambda text: text.strip())], ttl=60).get("pear") is None


@only_sqlite
def test_a_computed_value_that_is_too_large_is_returned_with_a_warning(kv, caplog):
    page = "x" * 2**18
    assert kv.cache("pages", str, ttl=60, max_size=2**20).get_or_compute("/", lambda: page) == page
    assert "each caller computes it" in caplog.text


@only_sqlite
def test_a_cache_without_a_bound_stores_a_value(kv):
    prices = kv.cache("prices", int, ttl=60, max_size=None)
    assert prices.put("pear", 50)
    assert prices.get("pear") == 50


@only_sqlite
def test_few_writes_of_small_values_pay_for_the_bound(kv_engine):
    writes = 50
    checkouts = []
    with LocalKvRepository(kv_engine) as localkv:
        prices = localkv.cache("prices", int, ttl=60)
        event.listen(kv_engine.pool, "checkout", lambda *_: checkouts.append(None))
        for price in range(writes):
            prices.put("pear", price)
    assert writes <= len(checkouts) < 1.5 * writes


@only_sqlite
def test_the_error_for_binary_data_names_a_type_that_works(kv):
    with pytest.raises(InvalidInput, match=r"TypeAdapter\(bytes, config=") as refusal:
        kv.cache("charts", bytes, ttl=60).put("sales", b"\x89PNG")
    [advised] = re.findall(r"TypeAdapter\(.*\)", str(refusal.value))
    charts = kv.cache("charts", eval(advised, {"TypeAdapter": TypeAdapter}), ttl=60)
    charts.put("sales", b"\x89PNG")
    assert charts.get("sales") == b"\x89PNG"


class Meeting(BaseModel):
    start: datetime
    note: str | None = None


def test_a_hit_has_the_unset_fields_and_the_zones_of_the_value(kv):
    berlin = ZoneInfo("Europe/Berlin")
    meetings = kv.cache("meetings", Meeting, ttl=60)
    meetings.put("next", Meeting(start=datetime(2027, 3, 22, 9, tzinfo=berlin)))

    hit = meetings.get("next")

    assert hit.model_fields_set == {"start"}
    assert hit.start.tzinfo is berlin
