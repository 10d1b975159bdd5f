"""The number of connections grows neither with the requests of a process nor with its locks."""

import asyncio
import gc
import os
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from contextvars import ContextVar
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalKvRepository, LocalKvRepository, StoreBusy
from qstore.contrib import shared_stores
from qstore.contrib.keyspace import Keyspace
from qstore.localkv.lock_state import Hold
from qstore.repository.connections import engine_behind
from tests.support.conditions import wait_until
from tests.support.databases import async_url
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.processes import children
from tests.support.situations import disposed
from tests.support.systems import only_unix

on_servers = pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)


class Connections:
    """Counts the connections of an engine's pool, and of the pools that are derived from it."""

    def __init__(self, engine):
        self.opened = []
        self.closed = []
        event.listen(engine, "connect", lambda *_: self.opened.append(1))
        event.listen(engine, "close", lambda *_: self.closed.append(1))

    @property
    def open(self):
        return len(self.opened) - len(self.closed)


@pytest.fixture
def renewed(monkeypatch):
    """Let locks be renewed often. Returns the holds that were renewed, once for each time."""
    holds, note = [], Hold.note_renewal
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 0.02)

    def note_renewal(hold, *args, **named):
        note(hold, *args, **named)
        holds.append(hold)

    monkeypatch.setattr(Hold, "note_renewal", note_renewal)
    return holds


@pytest.mark.parametrize("pool", [{}, {"poolclass": NullPool}], ids=["default pool", "NullPool"])
def test_the_locks_of_an_engine_and_its_copies_share_three_connections(kv_url, renewed, pool):
    with disposed(create_engine(kv_url, **pool)) as engine:
        connections, peaks = Connections(engine), []
        event.listen(engine, "checkout", lambda *_: peaks.append(connections.open))
        with ExitStack() as locks:
            for number in range(8):
                of_request = engine.execution_options(request=number)
                locks.enter_context(LocalKvRepository(of_request).lock(f"order:{number}"))
            wait_until(lambda: len(set(renewed)) == 8)
        assert max(peaks) <= 1 + 3
    wait_until(lambda: connections.open == 0)


def test_async_locks_share_three_connections_until_the_last_one_ends(kv_url, renewed):
    async def hold_locks():
        engine = create_async_engine(async_url(make_url(kv_url)))
        connections = Connections(engine.sync_engine)
        async with AsyncExitStack() as locks:
            for number in range(8):
                await locks.enter_async_context(AsyncLocalKvRepository(engine).lock(f"order:{number}"))
            while len(set(renewed)) < 8:  # noqa: ASYNC110  the renewals set no event
                await asyncio.sleep(0.01)
            assert connections.open <= 1 + 3
        await engine.dispose()
        assert connections.open == 0

    asyncio.run(hold_locks())


@on_servers
def test_a_free_lock_opens_no_connection_after_the_first_time(kv_url):
    with disposed(create_engine(kv_url)) as engine:
        connections = Connections(engine)
        for _ in range(3):
            with LocalKvRepository(engine).lock("report"):
                pass
        assert len(connections.opened) == 2
    assert connections.open == 0


@on_servers
def test_the_release_of_an_async_lock_does_not_rely_on_an_idle_connection_of_the_application(kv_url):
    """A request can take that connection first, or a firewall can have dropped it while the lock was held."""

    async def use_locks():
        engine = create_async_engine(async_url(make_url(kv_url)), pool_size=1, max_overflow=0)
        connections = Connections(engine.sync_engine)
        lock = AsyncLocalKvRepository(engine).lock("report", wait=0)
        async with lock:
            pass
        assert len(connections.opened) == 2
        assert await lock.acquire()
        await lock.release()
        assert len(connections.opened) == 3
        await engine.dispose()
        assert connections.open == 0

    asyncio.run(use_locks())


@pytest.mark.parametrize("kv_url", [POSTGRESQL], indirect=True)
def test_the_pool_of_locks_does_not_keep_a_dropped_engine_alive(kv_url):
    engine, connections = create_engine(kv_url), []
    event.listen(engine, "connect", lambda connection, _: connections.append(connection))
    with LocalKvRepository(engine).lock("report"):
        pass
    for connection in connections:
        connection.close()  # or the driver would warn
    dropped = weakref.ref(engine)
    del engine
    gc.collect()
    assert dropped() is None


@on_servers
def test_a_lock_outlasts_the_disposal_of_its_engine(kv_url, renewed):
    engine = create_engine(kv_url)
    connections = Connections(engine)
    with LocalKvRepository(engine).lock("report"):
        wait_until(lambda: renewed)
        engine.dispose()
        renewed.clear()
        wait_until(lambda: renewed)
    wait_until(lambda: connections.open == 0)


@on_servers
def test_a_renewal_does_not_keep_its_connection_for_a_locked_row(kv_engine, kv, monkeypatch):
    errors = []
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 0.02)
    monkeypatch.setattr(Hold, "note_failed_renewal", lambda _, error: errors.append(error))
    key = "qstore:lock:report"
    with LocalKvRepository(kv_engine).lock("report", ttl=600) as lock:
        with kv_engine.begin() as blocking:
            LocalKvRepository(blocking).touch(key, 300)
            wait_until(lambda: len(errors) >= 10)  # with the usual wait of 5 s each, this would time out
        wait_until(lambda: kv.get_entry(key).expires_at / 1000 > kv.now() + 400)
        assert lock.is_held
    assert {type(error) for error in errors} == {StoreBusy}


def lock_in_parent_and_child(ready, url):
    with disposed(create_engine(url)) as engine:
        connections, kv = Connections(engine), LocalKvRepository(engine)
        with kv.lock("report"):
            pass
        child = os.fork()
        if child == 0:
            try:
                engine.dispose(close=False)
                with kv.lock("report"):
                    pass
                engine.dispose()
                os._exit(len(connections.opened))
            finally:
                os._exit(0)
        in_child = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        with kv.lock("report"):
            pass
        return in_child, len(connections.opened)


@pytest.mark.slow
@only_unix("fork")
@on_servers
def test_a_forked_child_neither_uses_nor_closes_the_connections_of_its_parents_locks(kv_url):
    with children((lock_in_parent_and_child, kv_url)) as [parent]:
        assert parent.result() == (4, 2)


@on_servers
def test_the_back_ends_of_a_process_share_five_connections(kv_url, waiting_for_pool):
    cache, counters = Keyspace(prefix="cache:", url=kv_url), Keyspace(prefix="limits:", url=kv_url)
    engine = engine_behind(cache.kv)
    assert engine_behind(counters.kv) is engine
    assert "Pool size: 2 " in engine_behind(Keyspace(prefix="a:", url=kv_url, pool_size=2).kv).pool.status()
    connections = Connections(engine)
    with disposed(create_engine(kv_url)) as other, ThreadPoolExecutor(12) as threads:
        cache.kv.put("hits", b"0")
        with other.begin() as blocking:
            LocalKvRepository(blocking).increment("hits")
            calls = [threads.submit(keys.kv.increment, "hits") for keys in (cache, counters) * 6]
            wait_until(lambda: len(waiting_for_pool) == 12 - 5)
        assert sorted(call.result() for call in calls) == list(range(2, 14))
    assert len(connections.opened) == 4  # the first one was opened before
    del cache, counters, calls
    assert len(connections.closed) == 5


@pytest.mark.parametrize("kv_url", [POSTGRESQL], indirect=True)
def test_a_caller_that_waits_for_a_connection_gets_the_next_free_one(kv_url, waiting_for_pool):
    keys = Keyspace(prefix="cache:", url=kv_url, pool_size=1)
    database: Any = keys.kv._database
    with ThreadPoolExecutor(1) as threads:

        def let_another_wait(_):
            waiting = threads.submit(keys.kv.exists, "key")
            wait_until(lambda: waiting_for_pool)
            return waiting

        assert database.read(let_another_wait).result(timeout=20) is False


@pytest.mark.parametrize("kv_url", [POSTGRESQL], indirect=True)
def test_locks_of_a_back_end_are_released_while_its_pool_is_busy(kv_url, kv):
    keys = Keyspace(prefix="cache:", url=kv_url, pool_size=1)
    with ExitStack() as locks:
        for name in "ab":
            locks.enter_context(keys.kv.lock(name))
        keys.kv._database.read(lambda _: locks.close())
    assert list(kv.iter_prefix("")) == []


def test_requests_that_wait_for_the_first_connection_share_its_error(monkeypatch):
    attempts, waiting = [], threading.Semaphore(0)

    class CountingLock:
        lock = threading.Lock()

        def __enter__(self):
            waiting.release()
            self.lock.acquire()

        def __exit__(self, *_):
            self.lock.release()

    def hang(*_arguments, **_options):
        attempts.append(1)
        for _ in range(4 if len(attempts) == 1 else 0):
            waiting.acquire()
        raise StoreBusy("no answer")

    monkeypatch.setattr(shared_stores, "open_store", hang)
    store = shared_stores.store_at(make_url("postgresql+psycopg:///never_used"), "normal", 5)
    monkeypatch.setattr(store, "_opening", {os.getpid(): CountingLock()})
    with ThreadPoolExecutor(4) as threads:
        calls = [threads.submit(lambda: store.kv) for _ in range(4)]
    assert [type(call.exception()) for call in calls] == [StoreBusy] * 4
    assert len(attempts) == 1
    with pytest.raises(StoreBusy):
        _ = store.kv
    assert len(attempts) == 2


PATCHED_AFTER_LOADING = """
import sys
from qstore.contrib.keyspace import Keyspace

keys = Keyspace(prefix="cache:", url=sys.argv[1])

import gevent.monkey

gevent.monkey.patch_all()
requests = [gevent.spawn(keys.values, ["key"]) for _ in range(2)]
assert [request.get() for request in requests] == [[None], [None]]
"""


@pytest.mark.slow
@pytest.mark.parametrize("kv_url", [POSTGRESQL], indirect=True)
def test_the_first_requests_succeed_if_gevent_patches_after_the_application_is_loaded(kv_url):
    pytest.importorskip("gevent", reason="the extra test-all contains it")
    subprocess.run([sys.executable, "-c", PATCHED_AFTER_LOADING, kv_url], check=True, timeout=60)


def test_a_lock_outlasts_a_request_whose_variables_then_fail_a_listener(kv_engine, kv, renewed):
    request: ContextVar[dict | None] = ContextVar("request", default=None)

    @event.listens_for(kv_engine, "checkout")
    def count_checkout(*_):
        if (state := request.get()) is not None:
            state["checkouts"] += 1

    lock = LocalKvRepository(kv_engine).lock("report")
    state = {"checkouts": 0}
    token = request.set(state)
    assert lock.acquire()
    request.reset(token)
    state.clear()
    renewed.clear()
    wait_until(lambda: len(renewed) > 1)
    lock.release()
    assert not kv.exists("qstore:lock:report")
