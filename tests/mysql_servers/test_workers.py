"""Workers and tasks refuse MySQL, but an application can keep its own tables there."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine, func, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import qstore
from tests.support import mysql
from tests.support.situations import disposed

pytestmark = pytest.mark.mysql

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["plain"], ordered_queues=["ordered"])


@tasks.task
def greet() -> None: ...


ENTRIES: tuple[Any, ...] = (
    greet.send,
    greet.options(queue="ordered", unique="once").send,
    lambda bind: greet.send_many(bind, [{}, {}]),
    lambda bind: greet.result(bind, "plain:1"),
    lambda bind: greet.schedule(bind, "daily", every=60),
    lambda bind: tasks.status(bind, "plain:1"),
    lambda bind: tasks.steps(bind, "plain:1"),
    tasks.find,
    lambda bind: tasks.cancel(bind, "plain:1"),
    lambda bind: tasks.cancel_all(bind, task=greet),
    lambda bind: tasks.retry(bind, "plain:1"),
    lambda bind: tasks.retry_all(bind, task=greet),
    lambda bind: tasks.signal(bind, "paid"),
    tasks.sent,
)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url)) as engine:
        metadata.create_all(engine)
        Base.metadata.create_all(engine)
        yield engine


def refused() -> Any:
    return pytest.raises(qstore.BackendUnsupported, match="workers and tasks, which need SQLite or PostgreSQL")


def test_tasks_and_workers_refuse_each_bind(engine: Engine) -> None:
    sessions = sessionmaker(engine)
    scoped = scoped_session(sessions)
    queue = tasks.stores.localqueue(engine, name="plain")
    with sessions() as session, engine.connect() as connection:
        for bind in (engine, sessions, session, connection, scoped):
            for entry in ENTRIES:
                with refused():
                    entry(bind)
        scoped.remove()
        for entry in (tasks.drain, lambda _: tasks.worker(sessions), lambda _: qstore.Worker(queue, print)):
            with refused():
                entry(session)
        with refused():
            session.scalars(select(tasks.Call))
        greet.send_on_commit(session)
        with refused():
            session.commit()
    assert queue.count_ready() == 0


def test_async_tasks_and_workers_refuse_each_bind(engine: Engine) -> None:
    pytest.importorskip("aiomysql", reason="the extra test-all contains it")

    drain: Any = tasks.drain

    async def handle(_message: object) -> None: ...

    async def main() -> None:
        awaited = create_async_engine(mysql.with_driver(engine.url, "aiomysql"))
        async with AsyncSession(awaited) as session:
            for bind, entries in ((awaited, ENTRIES), (session, (*ENTRIES, drain))):
                for entry in entries:
                    with refused():
                        await entry(bind)
        with refused():
            tasks.worker(async_sessionmaker(awaited))
        with refused():
            qstore.AsyncWorker(tasks.stores.localqueue(awaited, name="plain"), handle)
        await awaited.dispose()

    asyncio.run(main())


def test_a_task_writes_to_mysql_while_the_stores_are_elsewhere(engine: Engine, empty_engine: Engine) -> None:
    elsewhere = qstore.Tasks(MetaData())

    @elsewhere.task
    def order(session: Session, id: int) -> None:
        session.add(Order(id=id))
        with session.begin_nested():
            session.add(Order(id=id + 1))

    qstore.migrate.upgrade(empty_engine, naming=elsewhere.stores.naming)
    sessions = sessionmaker(empty_engine, binds={Order: engine})
    first = {"sqlite": 10, "postgresql": 20}[empty_engine.name]
    with sessions.begin() as session:
        session.add(Order(id=first))
        order.send(session, id=first + 1)
        order.send_on_commit(session, id=first + 3)
    assert elsewhere.worker(sessions).drain() == 2
    with sessions() as session:
        assert session.scalar(select(func.count()).where(Order.id.between(first, first + 9))) == 5


def test_write_session_commits_or_rolls_back(engine: Engine) -> None:
    def write(id: int, *, fails: bool) -> None:
        with qstore.write_session(engine) as session:
            session.add(Order(id=id))
            tasks.stores.localkv(session).put(f"order {id}", b"")
            if fails:
                raise KeyError(id)

    write(1, fails=False)
    with pytest.raises(KeyError):
        write(2, fails=True)
    assert mysql.rows(engine.url, "SELECT id FROM orders WHERE id < 10") == [(1,)]
    assert list(tasks.stores.localkv(engine).get_many(["order 1", "order 2"])) == ["order 1"]
