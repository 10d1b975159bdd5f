"""Sessions whose `binds` choose an engine for the application's base class also use it for the mounted stores."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    declarative_base,
    mapped_column,
    sessionmaker,
)

from qstore import AsyncWorker, Event, InvalidInput, ReceivedMessage, StoreBusy, Worker, mount, write_session
from tests.support import write_lock
from tests.support.situations import reader_open


def declarative() -> Any:
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    return Base, Order


def dataclasses() -> Any:
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    return Base, Order


def legacy() -> Any:
    base: Any = declarative_base()

    class Order(base):  # type: ignore[misc]  # the base has no type
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    return base, Order


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    yield engine
    engine.dispose()


def use(stores: Any, session: Any, order: Any) -> None:
    """Use an application's class and the mounted stores in one session."""
    session.add(order(id=1))
    transport = stores.transport(session)
    transport.publish("g", Event(kind="placed"))
    stores.localqueue(session).send("text")
    stores.localkv(session).put("key", b"value")
    session.commit()
    [message] = session.scalars(select(stores.TransportMessage))
    assert (message.seq, message.group_id) == (1, "g")
    assert session.get(stores.TransportGroup, "g").priority == 0
    lease = transport.claim("w", 60)
    assert lease.event.kind == "placed"
    transport.ack(lease)
    session.commit()
    assert session.scalars(select(stores.TransportMessage)).all() == []


@pytest.mark.parametrize("kind", [declarative, dataclasses, legacy])
def test_a_session_with_an_engine_for_the_base_class_uses_it_for_the_stores(
    kind: Callable[[], Any], engine: Engine
) -> None:
    base, order = kind()
    stores = mount(base)
    base.metadata.create_all(engine)
    with Session(binds={base: engine}) as session:
        use(stores, session, order)


def test_a_session_can_have_an_engine_for_the_class_of_the_messages(engine: Engine) -> None:
    base, order = declarative()
    stores = mount(base)
    base.metadata.create_all(engine)
    classes = [order, stores.TransportMessage, stores.QueueMessage, stores.KvEntry]
    with Session(binds=dict.fromkeys(classes, engine)) as session:
        session.add(order(id=1))
        stores.transport(session).publish("g", Event(kind="placed"))
        stores.localqueue(session).send("text")
        stores.localkv(session).put("key", b"value")
        session.commit()
    assert stores.transport(engine).claim("w") is not None


@pytest.fixture
def shop(engine: Engine, tmp_path: Path) -> Iterator[Any]:
    """Sessions that use an engine for the orders and the stores, and another one for the visits."""
    base, order = declarative()
    other_base, visit = declarative()
    visits = create_engine(f"sqlite:///{tmp_path / 'visits.sqlite'}")
    stores = mount(base)
    base.metadata.create_all(engine)
    other_base.metadata.create_all(visits)
    yield SimpleNamespace(
        engine=engine,
        visits=visits,
        stores=stores,
        order=order,
        visit=visit,
        sessions=sessionmaker(binds={base: engine, other_base: visits}),
    )
    visits.dispose()


def test_a_worker_commits_the_changes_in_both_databases_of_its_sessions(shop: Any) -> None:
    def add(session: Session, message: ReceivedMessage) -> None:
        session.add_all([shop.order(id=message.payload), shop.visit(id=message.payload)])

    queue = shop.stores.localqueue(shop.sessions)
    queue.send_many([1, 2])
    assert Worker(queue, add, session=shop.sessions).drain() == 2
    with shop.sessions() as session:
        for row in (shop.order, shop.visit):
            assert [each.id for each in session.scalars(select(row))] == [1, 2]


def test_a_write_session_takes_the_lock_of_each_database_before_it_reads(shop: Any) -> None:
    paths = [Path(engine.url.database) for engine in (shop.engine, shop.visits)]
    with write_session(shop.sessions) as session:
        assert session.scalars(select(shop.order)).all() == []
        assert [write_lock.is_free(path) for path in paths] == [False, True]
        session.add(shop.order(id=1))
        shop.stores.localkv(session).put("key", b"value")
        assert session.scalars(select(shop.visit)).all() == []
        assert [write_lock.is_free(path) for path in paths] == [False, False]
    assert [write_lock.is_free(path) for path in paths] == [True, True]
    assert shop.stores.localkv(shop.engine).get("key") == b"value"


def test_write_session_with_an_own_session_of_several_engines_says_what_to_pass(shop: Any) -> None:
    with shop.sessions() as session:
        with pytest.raises(InvalidInput, match="pass its sessionmaker"):
            write_session(session).__enter__()
        assert not session.in_transaction()
    binds = {shop.order: shop.engine, shop.visit: shop.visits}
    with Session(shop.engine, binds=binds) as session, write_session(session):
        assert [write_lock.is_free(Path(each.url.database)) for each in (shop.engine, shop.visits)] == [False, True]


def test_a_failed_commit_of_a_session_with_several_engines_leaves_no_open_transaction_in_the_pool(shop: Any) -> None:
    def work() -> None:
        with write_session(shop.sessions) as session:
            session.add(shop.order(id=1))

    event.listen(shop.engine, "connect", lambda driver, _: driver.execute("PRAGMA busy_timeout = 50").close())
    shop.engine.dispose()
    path = Path(shop.engine.url.database)
    with reader_open(path), pytest.raises(StoreBusy):
        work()
    assert write_lock.is_free(path)
    work()


def test_an_async_worker_commits_in_the_databases_of_its_sessions(shop: Any) -> None:
    async def add(session: AsyncSession, message: ReceivedMessage) -> None:
        session.add_all([shop.order(id=message.payload), shop.visit(id=message.payload)])

    async def work() -> int:
        engines = [
            create_async_engine(each.url.set(drivername="sqlite+aiosqlite")) for each in (shop.engine, shop.visits)
        ]
        binds = dict(zip([shop.order.__base__, shop.visit.__base__], engines, strict=True))
        sessions = async_sessionmaker(binds=binds)
        queue = shop.stores.localqueue(sessions)
        await queue.send(1)
        handled = await AsyncWorker(queue, add, session=sessions).drain()
        for engine in engines:
            await engine.dispose()
        return handled

    assert asyncio.run(work()) == 1
    with shop.sessions() as session:
        assert [len(session.scalars(select(row)).all()) for row in (shop.order, shop.visit)] == [1, 1]
