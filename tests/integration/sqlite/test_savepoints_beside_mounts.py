"""A session's savepoint on an engine with the driver's default settings, in a process without a task or a topic."""

import asyncio
import gc

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, event, insert, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import qstore
from qstore.backends import commit_writes
from tests.support.databases import async_url
from tests.support.situations import disposed

metadata = MetaData()
stores = qstore.mount(metadata, prefix="Savepoints_", stores=[], queues=["mails"])
orders = Table("orders", metadata, Column("id", Integer, primary_key=True))


@pytest.fixture(autouse=True)
def without_tasks(monkeypatch):
    monkeypatch.setattr(commit_writes, "_expects_writes", False)


@pytest.fixture
def engine_without_store(tmp_path):
    with disposed(create_engine(f"sqlite:///{tmp_path}/shop.sqlite?timeout=0")) as engine:
        orders.create(engine)
        yield engine


@pytest.fixture
def engine(engine_without_store):
    metadata.create_all(engine_without_store)
    return engine_without_store


def add_in_savepoint(bind, id):
    with bind.begin_nested():
        bind.execute(insert(orders).values(id=id))


def stored(engine):
    with engine.connect() as connection:
        return connection.scalars(select(orders.c.id)).all()


@pytest.mark.parametrize("has_read", [False, True])
@pytest.mark.parametrize(("end", "expected"), [(Session.rollback, 0), (Session.commit, 1)])
def test_a_row_from_a_savepoint_ends_together_with_its_message(engine, has_read, end, expected):
    with Session(engine) as session:
        if has_read:
            session.execute(select(orders)).all()
        add_in_savepoint(session, 17)
        stores.localqueue(session, name="mails").send(17)
        end(session)
    assert len(stored(engine)) == expected
    assert len(stores.localqueue(engine, name="mails").peek()) == expected


def test_the_savepoint_of_an_async_session_does_not_commit(engine):
    async def add_without_commit():
        async_engine = create_async_engine(async_url(engine.url))
        async with AsyncSession(async_engine) as session, session.begin_nested():
            await session.execute(insert(orders).values(id=17))
        await async_engine.dispose()

    asyncio.run(add_without_commit())
    assert stored(engine) == []


def test_a_savepoint_commits_until_its_database_has_a_store(engine_without_store):
    engine = engine_without_store
    with Session(engine) as session:
        add_in_savepoint(session, 1)
    metadata.create_all(engine)
    with Session(engine) as session:
        add_in_savepoint(session, 2)
    assert stored(engine) == [1]


def test_the_savepoint_of_a_connection_commits_also_after_a_session_has_used_it(engine):
    with engine.connect() as connection:
        with Session(connection) as session:
            add_in_savepoint(session, 1)
        add_in_savepoint(connection, 2)
    assert stored(engine) == [2]


def test_a_savepoint_commits_in_autocommit_mode(engine):
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        add_in_savepoint(session, 17)
    assert stored(engine) == [17]


def test_a_savepoint_that_has_only_read_blocks_no_writer(engine):
    with Session(engine) as session:
        with session.begin_nested():
            session.execute(select(orders)).all()
        stores.localqueue(engine, name="mails").send("text")
        add_in_savepoint(session, 17)
        session.commit()
    assert stored(engine) == [17]


@pytest.mark.parametrize("has_tasks", [False, True])
def test_savepoints_do_not_pile_up_listeners(engine, monkeypatch, has_tasks):
    monkeypatch.setattr(commit_writes, "_expects_writes", has_tasks)
    with Session(engine) as session:
        for _ in range(3):
            with session.begin_nested():
                session.execute(select(orders)).all()
        assert len(session.connection().dispatch.savepoint) == 1


def test_a_session_that_is_forgotten_in_a_savepoint_frees_the_write_lock(engine):
    returned = []
    event.listen(engine, "checkin", lambda connection, _: returned.append(connection))
    session = Session(engine)
    session.begin_nested()
    session.execute(insert(orders).values(id=1))
    del session
    gc.collect()
    assert len(returned) == 1
    with engine.begin() as connection:
        connection.execute(insert(orders).values(id=2))
    assert stored(engine) == [2]
