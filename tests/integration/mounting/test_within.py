"""One repository for an engine and for the sessions of the application."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, scoped_session, sessionmaker

import qstore
from qstore import Event, InvalidInput, InvalidType, LocalKvRepository, QstoreError, migrate
from tests.support import postgres
from tests.support.marks import POSTGRESQL

pytestmark = pytest.mark.slow


class Base(DeclarativeBase):
    """The application's tables."""


stores = qstore.mount(Base)


@pytest.fixture(params=["sqlite", POSTGRESQL])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    url = postgres.database() if request.param == "postgresql" else f"sqlite:///{tmp_path / 'shop.sqlite'}"
    engine = create_engine(url)
    migrate.upgrade(engine, naming=stores.naming)
    yield engine
    engine.dispose()


def test_operations_within_a_session_take_effect_when_it_commits(engine: Engine) -> None:
    queue = stores.localqueue(engine)
    with Session(engine) as session:
        queue.within(session).send("rolled back")
        session.rollback()
        queue.within(session).send("committed")
        session.commit()
        queue.within(session).close()
    assert [message.payload for message in queue.receive(10)] == ["committed"]


def test_closing_a_store_in_your_transaction_does_nothing(engine: Engine) -> None:
    with Session(engine) as session:
        for queue in (stores.localqueue(engine).within(session), stores.localqueue(session)):
            with queue:
                queue.send("before")
            queue.send("after")
        session.commit()
    assert len(stores.localqueue(engine).receive(10)) == 4


def test_closing_an_async_store_in_your_transaction_does_nothing(tmp_path: Path) -> None:
    async def main() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.sqlite'}")
        await migrate.upgrade_async(engine, naming=stores.naming)
        async with AsyncSession(engine) as session:
            kv = stores.localkv(engine).within(session)
            await kv.close()
            await kv.put("key", b"value")
            await session.commit()
        assert await stores.localkv(engine).get("key") == b"value"
        await engine.dispose()

    asyncio.run(main())


def test_within_keeps_the_event_type_and_the_clock(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    migrate.upgrade(engine, naming=stores.naming)
    transport = stores.transport(engine, event_type=int, clock=lambda: 1000.0)
    with engine.begin() as connection:
        transport.within(connection).publish("group", 17)
        lease = transport.within(connection).claim("worker", 30)
        assert lease is not None
        assert (lease.event, lease.lock_expiry) == (17, 1030.0)
    engine.dispose()


def test_within_a_scoped_session_uses_the_session_of_each_call(engine: Engine) -> None:
    session = scoped_session(sessionmaker(engine))
    kv = stores.localkv(engine).within(session)
    for number in range(2):
        kv.put(f"{number}", b"value")
        session.commit()
        session.remove()
    assert sorted(key for key, _ in stores.localkv(engine).iter_prefix("")) == ["0", "1"]


@pytest.mark.postgresql
def test_scoped_session_is_not_used_before_the_first_call(tmp_path: Path) -> None:
    """Flask-SQLAlchemy's `db.session` works only in an application context, and each application has its database."""
    engines: list[Engine] = []
    maker: Any = lambda: Session(engines[-1])  # noqa: E731  a function would need more lines
    session = scoped_session(maker, lambda: len(engines))
    async_session = async_scoped_session(async_sessionmaker(), lambda: engines[-1])
    stores.localkv(async_session)
    kv = stores.localkv(session)
    for url in (f"sqlite:///{tmp_path / 'shop.sqlite'}", postgres.database()):
        engines.append(create_engine(url))
        migrate.upgrade(engines[-1], naming=stores.naming)
        kv.put("key", b"value")
        session.commit()
        session.remove()
        assert stores.localkv(engines[-1]).get("key") == b"value"
        engines[-1].dispose()


def test_session_on_another_database_is_refused(engine: Engine, tmp_path: Path) -> None:
    other = create_engine(f"sqlite:///{tmp_path / 'other.sqlite'}")
    with Session(other) as session, pytest.raises(InvalidInput, match=r"use stores\.localqueue\(session\)"):
        stores.localqueue(engine).within(session)
    other.dispose()


def test_store_in_a_file_accepts_a_session_on_this_file_from_another_engine(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv:
        engine = create_engine(f"sqlite:///{tmp_path / 'localkv.sqlite'}")
        with Session(engine) as session:
            kv.within(session).put("key", b"value")
            session.commit()
        engine.dispose()
        assert kv.get("key") == b"value"


def test_engine_is_refused_as_a_transaction_and_a_closed_store_says_so(engine: Engine) -> None:
    queue = stores.localqueue(engine)
    unsupported: Any = engine
    with pytest.raises(InvalidType, match="a SQLAlchemy Session or Connection"):
        queue.within(unsupported)
    queue.close()
    with Session(engine) as session, pytest.raises(QstoreError, match="is closed"):
        queue.within(session)


def test_sessionmaker_stands_for_its_engine(engine: Engine) -> None:
    maker = sessionmaker(engine)
    migrate.upgrade(maker, naming=stores.naming)
    stores.transport(maker).publish("group", Event(kind="placed"))
    assert stores.transport(engine).claim("worker") is not None, "each call commits by itself"
    with qstore.open_view(maker) as view:
        assert view.peek("groups")[0]["state"] == "in flight"


def test_async_store_can_join_a_session_and_use_a_sessionmaker(tmp_path: Path) -> None:
    async def main() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.sqlite'}")
        await migrate.upgrade_async(engine, naming=stores.naming)
        queue = stores.localqueue(async_sessionmaker(engine))
        async with AsyncSession(engine) as session:
            await queue.within(session).send("rolled back")
            await session.rollback()
            await queue.within(session).send("committed")
            await session.commit()
        assert [message.payload for message in await queue.receive(10)] == ["committed"]
        await engine.dispose()

    asyncio.run(main())
