"""Locks and topics on an engine whose listener chooses the tenant from a context variable, at each checkout."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from contextvars import Context, ContextVar

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import StoreBusy, mount
from qstore.localkv import lock_state
from qstore.localkv.lock_state import Hold
from qstore.localkv.locks import Lock
from tests.support.conditions import wait_until
from tests.support.databases import async_url
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed

pytestmark = pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)

tenant: ContextVar[str] = ContextVar("tenant")
metadata = MetaData()
stores = mount(metadata, stores="localkv")


def with_tenants(engine, *default):
    @event.listens_for(engine, "checkout")
    def choose_tenant(connection, *_):
        schema = tenant.get(*default)
        with closing(connection.cursor()) as cursor:
            cursor.execute(f"USE {schema}" if engine.name == "mysql" else f"SET search_path = {schema}")
        connection.commit()

    return engine


def as_tenant(name, function, *arguments):
    context = Context()
    context.run(tenant.set, name)
    return context.run(function, *arguments)


@pytest.fixture
def tenants(kv_url):
    """The schemas of two tenants, each with a localkv."""
    admin = create_engine(kv_url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
    names = [f"{admin.url.database}_{name}" for name in ("north", "south")]
    with admin.connect() as connection:
        for name in names:
            connection.exec_driver_sql(f"CREATE SCHEMA {name}")
            own = MetaData()
            mount(own, stores="localkv", schema=name)
            own.create_all(create_engine(kv_url, poolclass=NullPool))
        yield names
        for name in names:
            connection.exec_driver_sql(f"DROP SCHEMA {name} {'' if admin.name == 'mysql' else 'CASCADE'}")


@pytest.fixture
def kv(kv_url, tenants):
    with disposed(with_tenants(create_engine(kv_url))) as engine:
        yield stores.localkv(engine)


def test_a_lock_is_renewed_and_released_for_the_tenant_that_has_acquired_it(kv, tenants, monkeypatch):
    north, south = tenants
    failures = []
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 0.02)
    monkeypatch.setattr(Hold, "note_failed_renewal", lambda _, error: failures.append(error))

    def entry():
        return as_tenant(north, kv.get_entry, "qstore:lock:import")

    lock = kv.lock("import")
    assert as_tenant(north, lock.acquire)
    first = entry()
    wait_until(lambda: entry() != first or failures)
    as_tenant(south, lock.release)
    assert (failures, entry()) == ([], None)


def test_an_async_lock_is_released_for_the_tenant_that_has_acquired_it(kv_url, tenants):
    async def use_lock():
        engine = create_async_engine(async_url(make_url(kv_url)), poolclass=NullPool)
        with_tenants(engine.sync_engine)
        lock = stores.localkv(engine).lock("import")
        assert await lock.acquire()
        await asyncio.create_task(lock.release(), context=Context())
        assert not await stores.localkv(engine).exists("qstore:lock:import")

    as_tenant(tenants[0], asyncio.run, use_lock())


def test_the_waiters_of_two_tenants_do_not_wait_for_each_other(kv, tenants, monkeypatch):
    monkeypatch.setattr(lock_state, "LONGEST_WAIT_FOR_TURN", 600)
    polling, poll = set(), Lock._poll

    def noted_poll(lock, deadline, keeper):
        polling.add(tenant.get())
        return poll(lock, deadline, keeper)

    def use_lock():
        with kv.lock("import", wait=55):
            return True

    monkeypatch.setattr(Lock, "_poll", noted_poll)
    owners = [kv.lock("import") for _ in tenants]
    for name, owner in zip(tenants, owners, strict=True):
        assert as_tenant(name, owner.acquire)
    with ThreadPoolExecutor(2) as threads:
        waiters = [threads.submit(as_tenant, name, use_lock) for name in tenants]
        wait_until(lambda: polling == set(tenants))
        for owner, waiter in zip(owners, waiters, strict=True):
            owner.release()
            assert waiter.result()


@pytest.mark.parametrize("default", [[], [""]], ids=["the listener raises", "its statement fails"])
def test_a_subscriber_polls_by_itself_if_the_watcher_has_no_tenant(kv_url, tenants, default):
    def follow(news):
        news.publish("old")
        entries = news.subscribe(after=0, wait=20)
        assert next(entries).value == "old"
        news.publish("new")
        assert next(entries).value == "new"

    with disposed(with_tenants(create_engine(kv_url), *default)) as engine:
        as_tenant(tenants[0], follow, stores.localkv(engine).topic("news", str))


@contextmanager
def locked_table(url, schema):
    """Lock the table of a tenant's keys, as a migration does."""
    table = f"{schema}.{stores.KvEntry.__table__.description}"
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"LOCK TABLES {table} WRITE" if engine.name == "mysql" else f"LOCK TABLE {table}")
        yield


@pytest.fixture
def failed_renewals(monkeypatch):
    """Let locks be renewed often. Returns the errors of the renewals."""
    errors, note = [], Hold.note_failed_renewal
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 0.01)

    def note_failed_renewal(hold, error):
        note(hold, error)
        errors.append(error)

    monkeypatch.setattr(Hold, "note_failed_renewal", note_failed_renewal)
    return errors


def wait_for_renewal(localkv):
    first_expiry = localkv.get_entry("qstore:lock:import").expires_at
    wait_until(lambda: localkv.get_entry("qstore:lock:import").expires_at > first_expiry)


def test_the_locked_table_of_a_tenant_does_not_hold_back_the_renewals_of_another(kv_url, tenants, failed_renewals):
    with disposed(create_engine(kv_url)) as engine, ExitStack() as stack:
        north, south = (stores.localkv(engine.execution_options(schema_translate_map={None: name})) for name in tenants)
        for localkv, name in [(north, "import"), (north, "export"), (south, "import")]:
            stack.enter_context(localkv.lock(name, ttl=600))
        with locked_table(kv_url, tenants[0]):
            wait_until(lambda: len(failed_renewals) >= 12)  # with the usual wait of 5 s each, this would time out
            wait_for_renewal(south)
        wait_for_renewal(north)
    assert {type(error) for error in failed_renewals} == {StoreBusy}


def test_an_async_renewal_does_not_keep_its_connection_for_a_locked_table(kv_url, tenants, failed_renewals):
    def block_renewals():
        with locked_table(kv_url, tenants[0]):
            wait_until(lambda: len(failed_renewals) >= 12)  # with the usual wait of 5 s each, this would time out

    async def hold():
        engine = create_async_engine(async_url(make_url(kv_url)))
        try:
            north = stores.localkv(engine.execution_options(schema_translate_map={None: tenants[0]}))
            async with north.lock("import", ttl=600):
                await asyncio.to_thread(block_renewals)
        finally:
            await engine.dispose()

    asyncio.run(hold())
    assert {type(error) for error in failed_renewals} == {StoreBusy}


def test_one_name_for_two_tenants_is_no_nested_lock(kv_url, tenants):
    with disposed(with_tenants(create_engine(kv_url))) as engine, tenant.set(tenants[0]):
        localkv = stores.localkv(engine)
        with localkv.lock("import"), tenant.set(tenants[1]), localkv.lock("import") as inner:
            assert inner.is_held
