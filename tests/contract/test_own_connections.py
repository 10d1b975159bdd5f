"""What a worker needs to stay alive: a pool of its own, and an end to calls that get no answer."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import URL, AsyncAdaptedQueuePool, Engine, create_engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from qstore import AsyncLocalQueueRepository, LocalQueueRepository
from qstore.backends.database.fork import socket_fd
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.database.side_pools import TwinPool
from qstore.backends.postgresql.listener import Listener
from qstore.repository.connections import end_silent_calls, engine_behind, with_dedicated_pool
from tests.support import postgres
from tests.support.awaiting import EventLoop
from tests.support.backends import MOUNTED, HostBackend
from tests.support.conditions import wait_until
from tests.support.marks import POSTGRESQL, on_postgresql
from tests.support.proxy import Proxy, start_proxy

ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 0.1}


@pytest.fixture(params=["sqlite", POSTGRESQL])
def store_url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[URL]:
    if request.param == "postgresql":
        yield request.getfixturevalue("url")
        return
    with closing(HostBackend(tmp_path)) as backend:
        yield engine_behind(backend.localqueue()).url


@pytest.mark.parametrize("has_options", [False, True])
def test_own_pool_works_while_the_application_uses_all_connections(store_url: URL, has_options: bool) -> None:
    engine = create_engine(store_url, **ONE_CONNECTION)
    pool, seen = engine.pool, list[object]()
    event.listen(engine, "begin", seen.append)
    queue = LocalQueueRepository(engine.execution_options(tag=1) if has_options else engine, naming=MOUNTED)
    with Session(engine) as session:
        assert engine_behind(queue.within(session)) is engine
        session.connection()
        seen.clear()
        with with_dedicated_pool(queue) as own:
            own.send("text")
    assert seen or has_options
    assert engine.pool is pool
    assert [message.payload for message in queue.receive()] == ["text"]
    engine.dispose()


def test_async_own_pool_works_while_the_application_uses_all_connections(store_url: URL) -> None:
    driver = "sqlite+aiosqlite" if store_url.get_backend_name() == "sqlite" else "postgresql+asyncpg"

    async def run() -> list[Any]:
        url = store_url.set(drivername=driver)
        engine = create_async_engine(url, poolclass=AsyncAdaptedQueuePool, **ONE_CONNECTION)
        queue = AsyncLocalQueueRepository(engine, naming=MOUNTED)
        assert engine_behind(queue) is engine.sync_engine
        async with engine.connect(), with_dedicated_pool(queue) as own:
            await own.send("text")
        received = await queue.receive()
        await engine.dispose()
        return [message.payload for message in received]

    with closing(EventLoop()) as loop:
        assert loop.run(run()) == ["text"]


@pytest.mark.parametrize("backend_name", ["sqlite", "turso"])
def test_closing_the_copy_of_an_opened_file_does_nothing(tmp_path: Path, backend_name: Any) -> None:
    if backend_name == "turso":
        pytest.importorskip("turso")  # an optional extra

    async def run() -> int:
        async with AsyncLocalQueueRepository.open(tmp_path, backend=backend_name) as twin:
            async with with_dedicated_pool(twin) as copied:
                await copied.send("third")
            return len(await twin.receive(2) + await copied.receive())

    with LocalQueueRepository.open(tmp_path, backend=backend_name) as queue:
        with with_dedicated_pool(queue) as own:
            own.send("first")
        own.send("second")
        assert end_silent_calls(queue, 0) == 0
    with closing(EventLoop()) as loop:
        assert loop.run(run()) == 3


def fill_pool(engine: Engine) -> None:
    mounted = on_mounted_pool(engine, TwinPool)
    with mounted.connect(), mounted.connect():
        pass


def listeners(url: URL) -> set[int]:
    with postgres.connect(url) as connection:
        query = """SELECT pid FROM pg_locks JOIN pg_database AS d ON d.oid = database
            WHERE locktype = 'advisory' AND classid = 1903391333 AND datname = current_database()"""
        return {pid for (pid,) in connection.execute(query)}


@contextmanager
def threads_behind(proxy: Proxy, calls: Any) -> Iterator[ThreadPoolExecutor]:
    """Run calls in threads. If the test fails, end the calls that still wait for an answer or for a message."""
    with ThreadPoolExecutor() as pool:
        try:
            yield pool
        except BaseException:
            proxy.close()
            calls.close()
            raise


@contextmanager
def queue_behind(proxy: Proxy, kind: str) -> Iterator[tuple[Any, Any]]:
    """Return a queue with two connections in its pool, and an object with its methods as sync calls."""
    target = proxy.url.set(drivername=f"postgresql+{kind.rsplit(maxsplit=1)[-1]}")
    queue: Any
    with ExitStack() as stack:
        if kind == "opened":
            queue = calls = LocalQueueRepository.open(proxy.url)
        elif kind.startswith("async"):
            loop = stack.enter_context(closing(EventLoop()))
            awaited = create_async_engine(target)
            stack.callback(lambda: loop.run(awaited.dispose()))
            queue = AsyncLocalQueueRepository(awaited, naming=MOUNTED)
            calls = loop.sync(queue)
        else:
            engine: Engine = create_engine(target)
            stack.callback(engine.dispose)
            queue = calls = LocalQueueRepository(engine, naming=MOUNTED)
        stack.callback(calls.close)
        calls.purge()
        if kind.startswith("async"):
            loop.run(greenlet_spawn(fill_pool, engine_behind(queue)))
        else:
            fill_pool(engine_behind(queue))
        yield queue, calls


@pytest.mark.postgresql
@pytest.mark.parametrize(
    "kind",
    [
        "opened",
        on_postgresql("psycopg"),
        on_postgresql("psycopg2"),
        on_postgresql("asyncpg"),
        on_postgresql("async psycopg"),
    ],
)
def test_silent_call_fails_and_later_calls_use_new_connections(url: URL, kind: str) -> None:
    with start_proxy(url) as proxy, queue_behind(proxy, kind) as (queue, calls), threads_behind(proxy, calls) as pool:
        waiting = pool.submit(calls.receive, wait=60)
        wait_until(lambda: Listener.of(engine_behind(queue))._driver)
        wait_until(lambda: listeners(url))
        old_listeners = listeners(url)
        proxy.silence()
        hanging = pool.submit(calls.send, "lost")
        # Earlier, only the listener could be silent. Its end would make `receive` use a silent connection, too.
        wait_until(lambda: any(b"INSERT" in said for said in proxy.dropped.copy().values()))
        assert end_silent_calls(queue, 60) == 0
        assert end_silent_calls(queue, 0) == 1
        assert isinstance(hanging.exception(20), DBAPIError)
        pool.submit(calls.send, "text").result(20)
        assert [message.payload for message in waiting.result(20)] == ["text"]
        wait_until(lambda: not listeners(url) & old_listeners)


@pytest.mark.postgresql
@pytest.mark.parametrize(
    ("kind", "step"), [("opened", "_poll"), on_postgresql(pytest.param("async psycopg", "_listen"))]
)
def test_silent_listener_makes_the_waiting_call_try_its_own_connection(
    url: URL, kind: str, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = getattr(Listener, step)

    def in_silence(*args: Any) -> Any:
        monkeypatch.undo()
        proxy.silence()
        return original(*args)

    with start_proxy(url) as proxy, queue_behind(proxy, kind) as (queue, calls), threads_behind(proxy, calls) as pool:
        monkeypatch.setattr(Listener, step, in_silence)
        waiting = pool.submit(calls.receive, wait=60)
        wait_until(lambda: proxy.dropped)
        assert end_silent_calls(queue, 0) == 0
        wait_until(lambda: len(proxy.dropped) == 2)
        assert end_silent_calls(queue, 0) == 1
        assert isinstance(waiting.exception(20), DBAPIError)
        pool.submit(calls.send, "text").result(20)


@pytest.mark.postgresql
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_call_goes_on_after_a_silent_ping(url: URL, driver: str) -> None:
    with start_proxy(url) as proxy, closing(EventLoop()) as loop:
        engine = create_async_engine(proxy.url.set(drivername=f"postgresql+{driver}"), pool_pre_ping=True)
        queue = AsyncLocalQueueRepository(engine, naming=MOUNTED)
        calls = loop.sync(queue)
        calls.send("first")
        assert end_silent_calls(queue, 0) == 0
        proxy.silence()
        with threads_behind(proxy, calls) as pool:
            sending = pool.submit(calls.send, "second")
            wait_until(lambda: proxy.dropped)
            assert end_silent_calls(queue, 0) == 1
            sending.result(20)
        assert len(calls.receive(10)) == 2
        loop.run(engine.dispose())


def test_asyncpg_connection_whose_tls_session_has_ended_counts_as_closed() -> None:
    transport = SimpleNamespace(get_extra_info=lambda _: None)
    assert socket_fd(SimpleNamespace(is_closed=lambda: False, _transport=transport)) == -1
