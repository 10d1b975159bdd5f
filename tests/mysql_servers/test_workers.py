"""The sessions that a worker takes on MySQL, and applications that keep only their own tables there."""

import asyncio
import re
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, MetaData, create_engine, func, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import qstore
from tests.support import mysql
from tests.support.situations import disposed

pytestmark = pytest.mark.mysql

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["plain"], ordered_queues=["ordered"])


@tasks.task
def greet() -> None: ...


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


def refused(factory="sessionmaker"):
    line = f' {factory}(engine.execution_options(isolation_level="READ COMMITTED"))'
    return pytest.raises(qstore.InvalidInput, match=f"found REPEATABLE READ.*{re.escape(line)}")


def test_a_worker_starts_only_with_read_committed(engine):
    sent = greet.send(engine)
    queue = tasks.stores.localqueue(engine, name="plain")
    sessions = sessionmaker(engine)
    plain = qstore.Worker(queue, lambda _session, _message: None, session=sessions)
    for worker in (tasks.worker(sessions), tasks.worker(scoped_session(sessions)), plain):
        with refused():
            worker.drain()
    assert queue.peek([sent.id])[0].attempts == 0
    assert tasks.worker(sessionmaker(engine.execution_options(isolation_level="READ COMMITTED"))).drain() == 1
    with engine.connect() as connection:
        settings = "SELECT @@wait_timeout = @@global.wait_timeout, @@innodb_lock_wait_timeout"
        assert tuple(connection.exec_driver_sql(settings).one()) == (1, 50)
        assert connection.get_isolation_level() == "REPEATABLE READ"


def test_an_async_worker_starts_only_with_read_committed(engine):
    pytest.importorskip("asyncmy", reason="the extra test-all contains it")

    async def main():
        awaited = create_async_engine(mysql.with_driver(engine.url, "asyncmy"))
        await greet.send(awaited)
        with refused("async_sessionmaker"):
            await tasks.worker(async_sessionmaker(awaited)).drain()
        sessions = async_sessionmaker(awaited.execution_options(isolation_level="READ COMMITTED"))
        assert await tasks.worker(sessions).drain() == 1
        await awaited.dispose()

    asyncio.run(main())


def test_a_limit_whose_keys_do_not_fit_is_refused(engine):
    other = qstore.Tasks(MetaData())

    @other.task(limit=qstore.Limit(at_once=1, name="限" * 60))
    def limited() -> None: ...

    with pytest.raises(qstore.InvalidInput, match="at most 512 characters"):
        other.worker(sessionmaker(engine))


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
