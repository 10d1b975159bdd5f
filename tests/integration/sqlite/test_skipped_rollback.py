"""With AUTOCOMMIT and `skip_autocommit_rollback`, SQLAlchemy does not roll back what qstore has begun on SQLite."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, select
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from qstore import InvalidInput, Worker, async_write_session, write_session
from tests.support.shop import STORES, Base, Effect
from tests.support.write_lock import is_free

OPTIONS: dict[str, Any] = {"isolation_level": "AUTOCOMMIT", "skip_autocommit_rollback": True}


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.sqlite", **OPTIONS)
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def effects(engine: Engine) -> list[int]:
    with engine.connect() as connection:
        return list(connection.scalars(select(Effect.message)))


def test_failed_attempts_of_a_handler_are_rolled_back(engine: Engine) -> None:
    def handle(session: Session, message: Any) -> None:
        session.add(Effect(message=message.attempt))
        session.flush()
        if message.attempt < 3:
            raise ConnectionError

    STORES.localqueue(engine).send("order")
    Worker(STORES.localqueue(engine), handle, session=sessionmaker(engine), retry_delay=lambda _: 0).drain()
    assert effects(engine) == [3]


def test_refused_call_releases_the_write_lock(engine: Engine, tmp_path: Path) -> None:
    kv = STORES.localkv(engine)
    kv.put("key", b"no number")
    with pytest.raises(InvalidInput):
        kv.increment("key")
    assert is_free(tmp_path / "shop.sqlite")


def test_write_sessions_are_rolled_back(engine: Engine, tmp_path: Path) -> None:
    def fail(session: Session) -> None:
        session.add(Effect(message=1))
        session.flush()
        raise ConnectionError

    async def fail_awaited() -> None:
        awaited = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), **OPTIONS)
        try:
            with pytest.raises(ConnectionError):
                async with async_write_session(awaited) as session:
                    await session.run_sync(fail)
            assert is_free(tmp_path / "shop.sqlite")
        finally:
            await awaited.dispose()

    asyncio.run(fail_awaited())
    with pytest.raises(ConnectionError), write_session(engine) as session:
        fail(session)
    assert effects(engine) == []
