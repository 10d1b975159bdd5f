"""The database ends the application's transaction during an operation, and the application catches the error."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from sqlalchemy import Column, Integer, MetaData, NullPool, Table, create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import qstore
from qstore import StoreBusy, StoreFull
from tests.support import mysql, postgres
from tests.support.marks import MYSQL, POSTGRESQL, slow

metadata = MetaData()
orders = Table("orders", metadata, Column("id", Integer, primary_key=True))
stores = qstore.mount(metadata)

ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "psycopg", "mysql": "asyncmy"}
REFUSAL = "cannot commit.*repeat the whole transaction"
only_postgresql = pytest.mark.parametrize("engine", [POSTGRESQL], indirect=True)


@contextmanager
def empty_database(name, tmp_path):
    if name == "sqlite":
        yield f"sqlite:///{tmp_path}/shop.sqlite"
    elif name == "mysql":
        with mysql.temporary(mysql.empty_database()) as url:
            yield url
    else:
        url = postgres.empty_database()
        yield url
        postgres.drop(url)


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    with empty_database(request.param, tmp_path) as url:
        engine = create_engine(url, poolclass=NullPool)
        metadata.create_all(engine)
        stores.localkv(engine).put_many({"mine": b"0", "theirs": b"0"})
        yield engine


def fill_the_disk(bind, engine):
    bind.execute(text("PRAGMA max_page_count = 1"))  # SQLite takes the current size
    with pytest.raises(StoreFull):
        stores.localkv(bind).put("large", bytes(100_000))


def time_out_at_a_lock(bind, engine):
    bind.execute(text("SET LOCAL lock_timeout = 1"))
    with engine.connect() as other:
        stores.localkv(other).put("theirs", b"1")
        with pytest.raises(StoreBusy):
            stores.localkv(bind).put("theirs", b"2")


def lose_a_deadlock(bind, engine):
    stores.localkv(bind).put("mine", b"1")
    with engine.connect() as other, ThreadPoolExecutor() as threads:
        other.execute(orders.insert(), [{"id": id} for id in range(100, 200)])  # the smaller transaction loses
        stores.localkv(other).put("theirs", b"1")
        threads.submit(stores.localkv(other).put, "mine", b"2")
        with pytest.raises(StoreBusy):
            stores.localkv(bind).put("theirs", b"2")


def end_transaction(bind, engine):
    endings = {"sqlite": fill_the_disk, "postgresql": time_out_at_a_lock, "mysql": lose_a_deadlock}
    endings[engine.name](bind, engine)


def add_order(bind, id):
    bind.execute(orders.insert().values(id=id))


def stored_orders(engine):
    with engine.connect() as connection:
        return connection.scalars(select(orders.c.id).order_by(orders.c.id)).all()


def go_on_and_then_repeat(bind, engine):
    add_order(bind, 1)
    end_transaction(bind, engine)
    if engine.name != "postgresql":  # it refuses further statements
        add_order(bind, 2)
    with pytest.raises(StoreBusy, match=REFUSAL):
        bind.commit()
    bind.rollback()
    add_order(bind, 3)
    bind.commit()


async def run_async(kind, engine):
    driver = ASYNC_DRIVERS[engine.name]
    pytest.importorskip(driver)
    if engine.name == "mysql":
        url = mysql.with_driver(engine.url, driver)
    else:
        url = engine.url.set(drivername=f"{engine.name}+{driver}")
    async_engine = create_async_engine(url, poolclass=NullPool)
    async with AsyncSession(async_engine) if kind == "AsyncSession" else async_engine.connect() as bind:
        await bind.run_sync(go_on_and_then_repeat, engine)


@pytest.mark.parametrize("kind", ["Session", "Connection", slow("AsyncSession"), slow("AsyncConnection")])
def test_commit_raises_after_the_database_has_ended_the_transaction(engine, kind):
    if kind.startswith("Async"):
        asyncio.run(run_async(kind, engine))
    else:
        with Session(engine) if kind == "Session" else engine.connect() as bind:
            go_on_and_then_repeat(bind, engine)
    assert stored_orders(engine) == [3]


def test_rollback_lets_the_next_transaction_commit(engine):
    with engine.connect() as connection:
        add_order(connection, 1)
        end_transaction(connection, engine)
        connection.rollback()
        add_order(connection, 2)
        connection.commit()
    assert stored_orders(engine) == [2]


@only_postgresql
def test_rollback_to_a_savepoint_lets_the_transaction_commit(engine):
    with Session(engine) as session, session.begin():
        add_order(session, 1)
        savepoint = session.begin_nested()
        end_transaction(session, engine)
        savepoint.rollback()
    assert stored_orders(engine) == [1]


@only_postgresql
def test_connection_keeps_its_settings_after_a_refused_commit(engine):
    with engine.connect() as connection:
        connection.execute(text("SET search_path = tenant, public"))
        connection.commit()
        go_on_and_then_repeat(connection, engine)
        assert connection.scalar(text("SHOW search_path")) == "tenant, public"
