"""The repositories on an application's engine share one pool beside the engine's own."""

import asyncio
import gc
import os
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from threading import Barrier

import pytest
from sqlalchemy import MetaData, NullPool, QueuePool, create_engine, event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import await_only

import qstore
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.database.side_pools import TwinPool
from tests.support import mysql, postgres
from tests.support.conditions import PATIENCE
from tests.support.databases import async_url
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed
from tests.support.systems import only_unix

pytestmark = pytest.mark.slow

metadata = MetaData()
stores = qstore.mount(metadata)
EVENT = qstore.Event(kind="placed")

REQUESTS = 40
POOL = 15
"""The default `pool_size` and `max_overflow`. The first requests wait until they hold all these connections."""

ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0}

on_servers = pytest.mark.parametrize("url", [POSTGRESQL, MYSQL], indirect=True)
on_mysql = pytest.mark.parametrize("url", [MYSQL], indirect=True)
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def url(request, tmp_path):
    server = {"postgresql": postgres, "mysql": mysql}.get(request.param)
    url = make_url(f"sqlite:///{tmp_path}/shop.sqlite?timeout=60") if server is None else server.empty_database()
    metadata.create_all(create_engine(url, poolclass=NullPool))
    yield url
    if server is not None:
        server.drop(url)


@pytest.fixture
def engine(url):
    with disposed(create_engine(url)) as engine:
        yield engine


def open_connections(engine):
    """Return a set that holds the open connections of all pools of an engine."""
    connections = set()
    event.listen(engine, "connect", lambda connection, _: connections.add(connection))
    event.listen(engine, "close", lambda connection, _: connections.remove(connection))
    return connections


def test_requests_that_hold_the_whole_pool_use_all_stores(engine):
    hold_the_pool = Barrier(POOL, timeout=PATIENCE)
    arrivals = iter(range(REQUESTS))

    def request(number):
        with Session(engine) as session:
            session.execute(text("SELECT 1"))
            if next(arrivals) < POOL:
                hold_the_pool.wait()
            stores.transport(engine).publish(f"group {number}", EVENT)
            stores.localqueue(engine).send(number)
            return stores.localkv(engine).increment("requests")

    with ThreadPoolExecutor(REQUESTS) as threads:
        counts = sorted(threads.map(request, range(REQUESTS)))
    assert counts == list(range(1, REQUESTS + 1))
    assert len(stores.localqueue(engine).receive(100)) == REQUESTS
    assert len(stores.transport(engine).claim_many("worker", 100)) == REQUESTS


def test_async_requests_that_hold_the_whole_pool_use_all_stores(url):
    engine = create_async_engine(async_url(url))
    hold_the_pool = asyncio.Barrier(POOL)
    arrivals = iter(range(REQUESTS))

    async def request(number):
        async with AsyncSession(engine) as session:
            await session.execute(text("SELECT 1"))
            if next(arrivals) < POOL:
                await hold_the_pool.wait()
            await stores.transport(engine).publish(f"group {number}", EVENT)
            await stores.localqueue(engine).send(number)
            return await stores.localkv(engine).increment("requests")

    async def burst():
        try:
            counts = sorted(await asyncio.gather(*map(request, range(REQUESTS))))
            assert counts == list(range(1, REQUESTS + 1))
            assert len(await stores.localqueue(engine).receive(100)) == REQUESTS
            assert len(await stores.transport(engine).claim_many("worker", 100)) == REQUESTS
        finally:
            await engine.dispose()

    asyncio.run(burst())


@pytest.fixture
def confirm(url):
    tasks = qstore.Tasks(with_tasks := MetaData(), prefix="tasks_")
    with_tasks.create_all(create_engine(url, poolclass=NullPool))
    return tasks.task(name="confirm")(lambda: None)


@pytest.mark.parametrize("name", ["after_begin", "before_commit", "after_commit"])
def test_a_listener_of_a_send_does_not_wait_for_the_connection_of_that_send(url, confirm, name):
    with disposed(create_engine(url, **ONE_CONNECTION, pool_timeout=0.01)) as engine:
        connections = open_connections(engine)
        kv = stores.localkv(engine)
        kv.put("key", b"value")
        found = []
        sessions = sessionmaker(engine)
        event.listen(sessions, name, lambda *_: found.append(kv.get("key")))
        confirm.send(sessions)
    assert found == [b"value"]
    assert not connections


def test_a_listener_of_an_async_send_does_not_wait_for_the_connection_of_that_send(url, confirm):
    engine = create_async_engine(async_url(url), **ONE_CONNECTION, pool_timeout=0.01)
    kv = stores.localkv(engine)
    sessions = sessionmaker()
    event.listen(sessions, "after_commit", lambda _: await_only(kv.put("key", b"value")))

    async def send():
        try:
            await confirm.send(async_sessionmaker(engine, sync_session_class=sessions))
            return await kv.get("key")
        finally:
            await engine.dispose()

    assert asyncio.run(send()) == b"value"


@on_sqlite
def test_work_that_a_listener_has_started_uses_the_second_pool_after_the_send(engine, confirm):
    connections = open_connections(engine)
    contexts = []
    sessions = sessionmaker(engine)
    event.listen(sessions, "after_commit", lambda _: contexts.append(copy_context()))
    confirm.send(sessions)
    contexts[0].run(stores.localkv(engine).get, "key")
    assert len(connections) == 1


def test_the_stores_of_an_engine_and_its_copies_share_a_connection_until_dispose(engine):
    connections = open_connections(engine)
    kv = stores.localkv(engine)
    assert not connections
    for _ in range(2):
        kv.put("key", b"value")
        stores.localqueue(engine.execution_options(request=1)).send("text")
        assert len(connections) == 1
        assert engine.pool.checkedin() == 0
        engine.dispose()
        assert not connections


def test_an_async_engine_works_in_the_next_event_loop_after_dispose(url):
    engine = create_async_engine(async_url(url))
    connections = open_connections(engine.sync_engine)
    kv = stores.localkv(engine)

    async def count():
        try:
            return await kv.increment("loops")
        finally:
            await engine.dispose()

    assert asyncio.run(count()) == 1
    assert not connections
    assert asyncio.run(count()) == 2


@pytest.mark.parametrize(
    ("database", "pool"), [("shop.sqlite", NullPool), ("file:shop?mode=memory&cache=shared&uri=true", QueuePool)]
)
def test_there_is_no_second_pool_where_it_is_useless(database, pool):
    engine = create_engine(f"sqlite:///{database}", poolclass=pool)
    assert on_mounted_pool(engine, TwinPool) is engine


def test_an_engine_that_qstore_has_opened_has_no_second_pool(url):
    with disposed(qstore.open_engine(url.difference_update_query(["timeout"]))) as engine:
        assert on_mounted_pool(engine, TwinPool) is engine


@on_sqlite
def test_a_dropped_copy_of_an_engine_is_collected(engine):
    copy = engine.execution_options(request=1)
    stores.localkv(copy).put("key", b"value")
    reference = weakref.ref(copy)
    del copy
    gc.collect()
    assert reference() is None


@pytest.fixture
def choose_tenant(url):
    """Create a second tenant, and return the statement that chooses each tenant."""
    is_mysql = url.get_backend_name() == "mysql"
    north = f"{url.database}_north"
    if is_mysql:
        statements = {"north": f"USE {north}", "south": f"USE {url.database}"}
    else:
        statements = {"north": f"SET search_path = {north}", "south": "SET search_path = public"}
    admin = create_engine(url, poolclass=NullPool)
    with admin.begin() as connection:
        connection.exec_driver_sql(f"CREATE SCHEMA {north}")
        connection.exec_driver_sql(statements["north"])
        metadata.create_all(connection, checkfirst=False)
    yield statements
    if is_mysql:
        mysql.rows(url, f"DROP SCHEMA {north}")


def keys_of(url, choose):
    with create_engine(url, poolclass=NullPool).connect() as connection:
        connection.exec_driver_sql(choose)
        return [key for key, _ in stores.localkv(connection).iter_prefix("")]


@on_servers
def test_a_listener_chooses_the_tenant_by_an_execution_option(url, choose_tenant, engine):
    @event.listens_for(engine, "before_cursor_execute")
    def choose(connection, cursor, *_):
        cursor.execute(choose_tenant[connection.get_execution_options()["tenant"]])

    for tenant in ("north", "south"):
        copy = engine.execution_options(tenant=tenant, isolation_level="REPEATABLE READ")
        stores.localkv(copy).put(tenant, b"value")
    assert keys_of(url, choose_tenant["north"]) == ["north"]
    assert keys_of(url, choose_tenant["south"]) == ["south"]


@on_servers
@pytest.mark.parametrize("is_disposed", [False, True])
def test_a_checkout_listener_that_is_added_later_chooses_the_tenant(url, choose_tenant, engine, is_disposed):
    tenant = ContextVar("tenant", default="north")
    kv = stores.localkv(engine)
    kv.put("before", b"value")
    if is_disposed:
        engine.dispose()

    @event.listens_for(engine, "checkout")
    def choose(connection, *_):
        with connection.cursor() as cursor:
            cursor.execute(choose_tenant[tenant.get()])

    kv.put("after", b"value")
    assert keys_of(url, choose_tenant["north"]) == ["after"]
    assert keys_of(url, choose_tenant["south"]) == ["before"]


@pytest.mark.parametrize("is_copy", [False, True])
def test_echo_shows_the_statements_without_hidden_parameters(url, caplog, is_copy):
    with disposed(create_engine(url, hide_parameters=True)) as engine:
        kv = stores.localkv(engine.execution_options(request=1) if is_copy else engine)
        kv.put("first", b"value")
        with caplog.at_level("INFO", "sqlalchemy.engine"):
            kv.put("secret", b"value")
    assert "INSERT INTO" in caplog.text
    assert "secret" not in caplog.text


@on_sqlite
def test_a_full_pool_raises_after_the_timeout_of_the_engine(url):
    with (
        disposed(create_engine(url, **ONE_CONNECTION, pool_timeout=0.01)) as engine,
        on_mounted_pool(engine, TwinPool).connect(),
        pytest.raises(qstore.StoreBusy, match=r"the connection pool timed out.*raise pool_size"),
    ):
        stores.localkv(engine).get("key")


@on_sqlite
def test_a_release_does_not_wait_for_the_full_pool(url):
    with disposed(create_engine(url, **ONE_CONNECTION, pool_timeout=0.01)) as engine:
        kv = stores.localkv(engine)
        lock = kv.lock("report")
        assert lock.acquire()
        with engine.connect(), on_mounted_pool(engine, TwinPool).connect():
            lock.release()
        assert not kv.exists("qstore:lock:report")


@on_servers
def test_writes_go_on_after_the_server_has_ended_the_sessions(url, engine):
    kv = stores.localkv(engine)
    assert kv.increment("count") == 1
    if engine.name == "mysql":
        mysql.end_sessions(url)
    else:
        with postgres.connect(url) as admin:
            admin.execute(
                "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
                " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            )
    assert kv.increment("count") == 2


@on_servers
@only_unix("forks")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_child_leaves_the_connection_of_its_parent_alone(engine):
    connections = open_connections(engine)
    kv = stores.localkv(engine)
    kv.increment("count")
    [of_parent] = connections
    child = os.fork()
    if child == 0:
        try:
            kv.increment("count")
            has_own_connection = len(connections) == 2
            engine.dispose()
            os._exit(0 if has_own_connection else 1)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert kv.increment("count") == 3
    assert connections == {of_parent}


@on_mysql
def test_only_the_sessions_of_the_second_pool_change_and_none_ends_when_idle(engine):
    settings = text("SELECT @@autocommit, @@innodb_lock_wait_timeout, @@wait_timeout = @@global.wait_timeout")
    stores.localkv(engine).put("key", b"value")
    with on_mounted_pool(engine, TwinPool).connect() as own, engine.connect() as of_application:
        assert own.execute(settings).one() == (1, 5, 1)
        assert own.get_isolation_level() == "READ COMMITTED"
        assert of_application.execute(settings).one() == (0, 50, 1)
        assert of_application.get_isolation_level() == "REPEATABLE READ"


@on_mysql
def test_a_write_commits_although_a_listener_begins_transactions(url, engine):
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("START TRANSACTION"))
    kv = stores.localkv(engine)
    for number in range(3):
        kv.put(f"key {number}", b"value")
    assert mysql.rows(url, "SELECT count(*) FROM qstore_localkv_kv") == [(3,)]
