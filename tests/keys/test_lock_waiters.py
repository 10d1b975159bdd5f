"""Of the waiters for one lock in a process, only one polls, so that they leave the connections to the owner."""

import asyncio
import os
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import MetaData, create_engine

import qstore
from qstore import AsyncLocalKvRepository, LocalKvRepository, StoreBusy
from qstore.localkv import lock_state
from tests.support.conditions import wait_until
from tests.support.processes import children
from tests.support.situations import disposed
from tests.support.systems import only_unix

KEY = "qstore:lock:report"

pytestmark = pytest.mark.parametrize("kv_url", ["sqlite"], indirect=True)


@pytest.fixture(autouse=True)
def only_turns(monkeypatch):
    """Let waiters poll quickly, and only in their turn."""
    monkeypatch.setattr(lock_state, "LONGEST_PAUSE", 0.002)
    monkeypatch.setattr(lock_state, "LONGEST_WAIT_FOR_TURN", 600)


@pytest.fixture
def polls(monkeypatch):
    """The number of reads of each thread or asyncio task."""
    counts: Counter[object] = Counter()
    exists, exists_async = LocalKvRepository.exists, AsyncLocalKvRepository.exists

    def counted(kv, key):
        counts[threading.current_thread()] += 1
        return exists(kv, key)

    async def counted_async(kv, key):
        counts[asyncio.current_task()] += 1
        return await exists_async(kv, key)

    monkeypatch.setattr(AsyncLocalKvRepository, "exists", counted_async)
    monkeypatch.setattr(LocalKvRepository, "exists", counted)
    return counts


def pollers(polls):
    return [waiter for waiter, count in polls.copy().items() if count > 1]


def use(kv, name="report"):
    with kv.lock(name, wait=100):
        return True


async def use_async(kv):
    async with kv.lock("report", wait=100):
        return True


def test_one_thread_polls_and_all_get_the_lock(kv_engine, kv, polls):
    kv.put(KEY, b"another process")
    with ThreadPoolExecutor(5) as threads:
        waiters = [threads.submit(use, LocalKvRepository(kv_engine)) for _ in range(5)]
        wait_until(lambda: len(polls) == 5 and polls.copy().total() > 20)
        found = pollers(polls)
        kv.delete(KEY)
    assert len(found) == 1
    assert all(waiter.result() for waiter in waiters)
    assert not lock_state._polling_turns


def test_one_task_polls_and_cancelled_tasks_pass_the_turn_on(kv_url, kv, polls):
    async def wait_and_cancel():
        async with AsyncLocalKvRepository.open(kv_url) as awaited:
            waiters = {asyncio.create_task(use_async(awaited)) for _ in range(5)}
            await asyncio.to_thread(wait_until, lambda: polls.copy().total() > 20)
            [poller] = pollers(polls)
            assert await awaited.lock("report", wait=0.01).acquire() is False
            waiters.remove(poller)
            poller.cancel()
            waiters.pop().cancel()
            await awaited.delete(KEY)
            return await asyncio.gather(*waiters)

    kv.put(KEY, b"another process")
    assert asyncio.run(wait_and_cancel()) == [True] * 3


@pytest.fixture
def stuck_poller(kv, monkeypatch):
    """A thread that has the turn for the lock `report`, and fails once the returned event is set."""
    has_turn, may_fail = threading.Event(), threading.Event()

    def hang(_deadline, _keeper):
        has_turn.set()
        may_fail.wait()
        raise StoreBusy("no answer")

    kv.put(KEY, b"another process")
    lock = kv.lock("report")
    monkeypatch.setattr(lock, "_poll", hang)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lock.acquire)
        wait_until(has_turn.is_set)
        yield may_fail
        may_fail.set()


@pytest.mark.usefixtures("stuck_poller")
@pytest.mark.parametrize(("wait", "attempts"), [(0, 1), (0.01, 2)])
def test_a_waiter_without_the_turn_keeps_to_its_wait_and_takes_a_free_lock(kv, polls, wait, attempts):
    lock = kv.lock("report", wait=wait)
    assert not lock.acquire()
    assert 1 <= polls.total() <= attempts
    kv.delete(KEY)
    with lock:
        assert lock.is_held


@pytest.mark.parametrize("remedy", ["the poller fails", "an attempt without the turn"])
def test_a_stuck_poller_does_not_keep_others_from_the_lock(kv, stuck_poller, polls, monkeypatch, remedy):
    if remedy == "the poller fails":
        stuck_poller.set()
    else:
        monkeypatch.setattr(lock_state, "LONGEST_WAIT_FOR_TURN", 0.002)
    with ThreadPoolExecutor(1) as thread:
        waiter = thread.submit(use, kv)
        wait_until(lambda: pollers(polls))
        kv.delete(KEY)
    assert waiter.result()


def test_each_name_store_and_event_loop_has_a_poller(kv_url, kv, tmp_path, polls):
    metadata = MetaData()
    mounts = [qstore.mount(metadata, prefix=prefix, stores="localkv") for prefix in ("a_", "b_")]
    awaited = asyncio.run(open_async(kv_url))
    with disposed(create_engine(f"sqlite:///{tmp_path}/shop.sqlite")) as engine, ThreadPoolExecutor(6) as threads:
        metadata.create_all(engine)
        locks = [(kv, "report"), (kv, "import"), *((mount.localkv(engine), "report") for mount in mounts)]
        for store, name in locks:
            store.put(f"qstore:lock:{name}", b"another process")
        waiters = [threads.submit(use, store, name) for store, name in locks]
        waiters += [threads.submit(asyncio.run, use_async(awaited)) for _ in range(2)]
        wait_until(lambda: len(pollers(polls)) == 6)
        for store, name in locks:
            store.delete(f"qstore:lock:{name}")
        assert all(waiter.result() for waiter in waiters)
    asyncio.run(awaited.close())


async def open_async(url):
    return await AsyncLocalKvRepository.open(url)


def fork_with_the_turn(ready, url):
    with LocalKvRepository.open(url) as kv:
        lock = kv.lock("report")
        turn = lock._polling_turn(threading.Lock(), lock._read_schema())
        with turn:
            child = os.fork()
            if child == 0:
                os._exit(int(lock._polling_turn(threading.Lock(), lock._read_schema()).locked()))
        return os.waitpid(child, 0)[1]


@pytest.mark.slow
@only_unix("fork")
def test_a_forked_child_does_not_wait_for_the_poller_of_its_parent(kv_url):
    with children((fork_with_the_turn, kv_url)) as [parent]:
        assert parent.result() == 0
