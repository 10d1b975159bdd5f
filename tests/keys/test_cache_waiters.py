"""Of the callers of one process that wait for a cached value, only one polls."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import make_url

from qstore import AsyncLocalKvRepository, LocalKvRepository
from qstore.localkv import lock_state
from qstore.localkv.caches.layout import digest
from tests.support.conditions import PATIENCE, wait_until
from tests.support.databases import async_url

pytestmark = pytest.mark.slow

LOCK = f"qstore:lock:cache:pages:sha256:{digest('/')}"
FOR_EVER = 10 * PATIENCE
TOO_LARGE = "x" * 2**18

only_sqlite = pytest.mark.parametrize("kv_url", ["sqlite"], indirect=True)


@pytest.fixture(autouse=True)
def polls(monkeypatch):
    """The number of reads of the lock, for each thread or asyncio task. Waiters poll quickly, and only in turns."""
    monkeypatch.setattr(lock_state, "LONGEST_PAUSE", 0.002)
    monkeypatch.setattr(lock_state, "LONGEST_WAIT_FOR_TURN", FOR_EVER)
    counts: Counter[object] = Counter()

    def count(repository, current_caller):
        exists = repository.exists

        def counted(kv, key):
            counts[current_caller()] += key == LOCK
            return exists(kv, key)

        monkeypatch.setattr(repository, "exists", counted)

    count(LocalKvRepository, threading.current_thread)
    count(AsyncLocalKvRepository, asyncio.current_task)
    return counts


def pages_in(kv):
    return kv.cache("pages", str, ttl=600, max_size=2**20)


def pollers_among(callers, polls):
    """Wait until the callers have been waiting for a while, and return those that poll."""
    wait_until(lambda: len(polls) == callers and polls.copy().total() > 20)
    return [caller for caller, count in polls.copy().items() if count > 1]


@pytest.fixture(params=["sync", "async"])
def start_caller(request, kv, kv_url):
    """A function that starts `get_or_compute` in a thread or an asyncio task, and returns its future."""
    with ThreadPoolExecutor(10) as threads:
        if request.param == "sync":
            yield lambda compute, wait=FOR_EVER: threads.submit(pages_in(kv).get_or_compute, "/", compute, wait=wait)
            return
        with asyncio.Runner() as runner:
            loop = runner.get_loop()
            async_kv = runner.run(AsyncLocalKvRepository.open(async_url(make_url(kv_url))))
            running = threads.submit(loop.run_forever)

            def start(compute, wait=FOR_EVER):
                call = pages_in(async_kv).get_or_compute("/", lambda: loop.run_in_executor(threads, compute), wait=wait)
                return asyncio.run_coroutine_threadsafe(call, loop)

            yield start
            loop.call_soon_threadsafe(loop.stop)
            running.result()
            runner.run(async_kv.close())


def test_one_caller_polls_and_all_get_the_value(kv, start_caller, polls):
    kv.put(LOCK, b"another process")
    callers = [start_caller(lambda: "computed again") for _ in range(5)]
    pollers = pollers_among(5, polls)
    pages_in(kv).put("/", "home")
    assert [caller.result(PATIENCE) for caller in callers] == ["home"] * 5
    assert len(pollers) == 1


@only_sqlite
def test_a_caller_behind_the_poller_waits_only_for_its_own_time(kv, start_caller, polls):
    kv.put(LOCK, b"another process")
    patient = start_caller(lambda: "patient")
    pollers_among(1, polls)
    assert start_caller(lambda: "hurried", wait=0.01).result(PATIENCE) == "hurried"
    assert patient.result(PATIENCE) == "hurried"


@only_sqlite
def test_one_waiter_takes_over_after_a_failure(kv, start_caller, polls):
    divisors = iter(range(5))
    kv.put(LOCK, b"another process")
    callers = [start_caller(lambda: str(12 // next(divisors))) for _ in range(5)]
    pollers_among(5, polls)
    kv.delete(LOCK)
    assert [caller.result() for caller in callers if not caller.exception(PATIENCE)] == ["12"] * 4


@only_sqlite
@pytest.mark.parametrize("start_caller", ["async"], indirect=True)
def test_a_cancelled_poller_passes_its_turn_on(kv, start_caller, polls):
    kv.put(LOCK, b"another process")
    first = start_caller(lambda: "first")
    [poller] = pollers_among(1, polls)
    second = start_caller(lambda: "second")
    pollers_among(2, polls)
    first.cancel()
    wait_until(poller.done)
    kv.delete(LOCK)
    assert second.result(PATIENCE) == "second"


@only_sqlite
def test_waiters_compute_a_value_that_is_too_large_at_the_same_time(kv_engine, start_caller, polls):
    all_compute = threading.Barrier(4)
    callers = []

    def compute_later():
        all_compute.wait(PATIENCE)
        return TOO_LARGE

    def compute_first():
        callers.extend(start_caller(compute_later) for _ in range(4))
        pollers_among(5, polls)
        return TOO_LARGE

    of_another_process = pages_in(LocalKvRepository(kv_engine))
    of_another_process.get_or_compute("/", compute_first, wait=PATIENCE)
    assert all(caller.result() == TOO_LARGE for caller in callers)
