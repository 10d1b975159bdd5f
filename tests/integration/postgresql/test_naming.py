"""Without `naming=`, a repository on the application's engine finds the tables that `open` created. Semantics 11."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import URL, Engine, MetaData, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from qstore import FormatError, LocalKvRepository, LocalQueueRepository, TransportRepository, migrate, mount
from tests.support import postgres
from tests.support.backends import TWINS

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


USES: dict[Any, tuple[str, tuple[Any, ...]]] = {
    TransportRepository: ("claim", ("w",)),
    LocalKvRepository: ("get", ("k",)),
    LocalQueueRepository: ("receive", ()),
}
each_store = pytest.mark.parametrize("kind", USES, ids=lambda kind: kind.__name__)


@contextmanager
def _bind(kind: str, engine: Engine) -> Iterator[Any]:
    if kind == "engine":
        yield engine
    elif kind == "connection":
        with engine.connect() as connection:
            yield connection
    elif kind == "sessionmaker":
        yield sessionmaker(engine)
    else:
        session: Any = Session(engine) if kind == "session" else scoped_session(sessionmaker(engine))
        try:
            yield session
        finally:
            session.close()


@each_store
@pytest.mark.parametrize("bind", ["engine", "connection", "session", "scoped_session", "sessionmaker"])
def test_a_repository_finds_the_tables_that_open_created(engine: Engine, kind: Any, bind: str) -> None:
    kind.open(engine.url).close()
    method, arguments = USES[kind]
    with _bind(bind, engine) as opened:
        assert not getattr(kind(opened), method)(*arguments)


@each_store
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_async_repository_finds_the_tables_that_open_created(url: URL, kind: Any, driver: str) -> None:
    method, arguments = USES[kind]

    async def use() -> None:
        target = url.set(drivername=f"postgresql+{driver}")
        async with TWINS[kind].open(target):
            pass
        engine = create_async_engine(target)
        async with AsyncSession(engine) as session:
            for bind in (engine, session, async_sessionmaker(engine)):
                assert not await getattr(TWINS[kind](bind), method)(*arguments)
        await engine.dispose()

    asyncio.run(use())


@each_store
def test_the_error_names_the_tables_of_another_naming(kind: Any) -> None:
    url = postgres.empty_database()
    engine = create_engine(url)
    stores = mount(MetaData(), prefix="shop_")
    migrate.upgrade(engine, naming=stores.naming)
    method, arguments = USES[kind]
    with pytest.raises(FormatError) as caught:
        getattr(kind(engine), method)(*arguments)
    engine.dispose()
    for part in ("shop_", "Naming", "mount"):
        assert part in str(caught.value)


@each_store
def test_open_without_create_names_the_tables_that_have_another_prefix(kind: Any) -> None:
    engine = create_engine(postgres.empty_database())
    metadata = MetaData()
    mount(metadata, prefix="shop_")
    metadata.create_all(engine)
    engine.dispose()
    with pytest.raises(FormatError, match=r"Naming.*mount\(\).*shop_"):
        kind.open(engine.url, create=False)
