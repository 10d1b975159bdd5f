"""A request on SQLite with the driver's defaults: its savepoints, and a cache miss while it has the write lock."""

import asyncio

import pytest
from sqlalchemy import create_engine, func, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import qstore
from tests.support.situations import disposed

FOREVER = {"timeout": 3600}


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)


tasks = qstore.Tasks(Base)


@tasks.task(name="welcome")
def welcome() -> None: ...


@pytest.fixture
def engine(tmp_path):
    with disposed(create_engine(f"sqlite:///{tmp_path}/shop.sqlite", connect_args=FOREVER)) as engine:
        Base.metadata.create_all(engine)
        yield engine


@pytest.mark.parametrize("has_read", [False, True])
@pytest.mark.parametrize("commits", [False, True])
def test_the_row_of_a_savepoint_commits_with_its_call(engine, has_read, commits):
    with Session(engine) as session:
        if has_read:
            session.get(User, 1)
        with session.begin_nested():
            session.add(User(id=1))
            welcome.send_on_commit(session)
        (session.commit if commits else session.rollback)()
        assert session.scalar(select(func.count(User.id))) == commits
    assert len(tasks.find(engine)) == commits


def test_a_savepoint_that_has_only_read_blocks_no_writer(engine):
    with Session(engine) as session:
        with session.begin_nested():
            session.get(User, 1)
        welcome.send(engine)
        session.add(User(id=1))
        session.commit()


@pytest.mark.slow
@pytest.mark.parametrize("wait", [None, 5])
def test_a_cache_miss_does_not_wait_out_the_write_lock_of_its_request(engine, wait):
    prices = tasks.localkv(engine).cache("prices", int, ttl=60)
    with Session(engine) as session:

        def write_and_compute():
            session.merge(User(id=1))
            session.flush()
            return 50

        assert prices.get_or_compute("pear", write_and_compute, wait=wait) == 50
        assert prices.get_or_compute("plum", write_and_compute, wait=wait) == 50


@pytest.mark.slow
def test_an_async_cache_miss_does_not_wait_either(engine):
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), connect_args=FOREVER)
    prices = tasks.localkv(async_engine).cache("prices", int, ttl=60)

    async def request():
        async with AsyncSession(async_engine) as session:
            session.add(User(id=1))
            await session.flush()
            price = await prices.get_or_compute("pear", lambda: asyncio.sleep(0, 50))
        await async_engine.dispose()
        return price

    assert asyncio.run(request()) == 50
