"""The statements of a task that adds a row and commits, with its ack. Bare SQLAlchemy needs three."""

import asyncio
from itertools import pairwise
from pathlib import Path

import aiosqlite
import pytest
from sqlalchemy import URL, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from qstore.worker.dispatching import claiming
from tests.benchmarks.statements import count_sqlite_statements, count_statements, statements_in
from tests.plans.fresh_process import in_fresh_process
from tests.support import postgres

pytestmark = pytest.mark.slow

CALLS = 20


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)


tasks = qstore.Tasks(Base)


def send_backlog(url: URL, task: qstore.Task) -> None:
    engine = create_engine(url)
    Base.metadata.create_all(engine)
    task.send_many(engine, [{}] * CALLS)
    engine.dispose()
    claiming.BATCH_TIME = 1000  # one claim gets all calls


def fewest_between(counts: list[int]) -> int:
    """Return the least growth from one call to the next, because the heartbeat can add its own statements."""
    return min(later - earlier for earlier, later in pairwise(counts))


def statements_of_a_call(url: URL, counter: Path) -> int:
    start_counting = count_statements if url.get_backend_name() == "postgresql" else count_sqlite_statements
    start_counting(counter)
    counts = []

    @tasks.task
    def commit(session: Session) -> None:
        counts.append(statements_in(counter))
        session.add(Row())
        session.commit()

    send_backlog(url, commit)
    engine = create_engine(url)
    assert tasks.worker(sessionmaker(engine), concurrency=1).drain() == CALLS
    engine.dispose()
    return fewest_between(counts)


def trips_of_a_call(url: URL) -> int:
    trips = []
    counts = []
    in_thread = aiosqlite.Connection._execute

    def counted(connection, function, *args, **kwargs):
        trips.append(function)
        return in_thread(connection, function, *args, **kwargs)

    @tasks.task
    async def commit(session: AsyncSession) -> None:
        counts.append(len(trips))
        session.add(Row())
        await session.commit()

    async def drain():
        engine = create_async_engine(url.set(drivername="sqlite+aiosqlite"))
        assert await tasks.worker(async_sessionmaker(engine), concurrency=1).drain() == CALLS
        await engine.dispose()

    send_backlog(url, commit)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(aiosqlite.Connection, "_execute", counted)
        asyncio.run(drain())
    return fewest_between(counts)


@pytest.fixture
def file(tmp_path):
    return URL.create("sqlite", database=str(tmp_path / "app.sqlite"))


def test_statements_on_sqlite(file, tmp_path):
    """BEGIN, the row, the renewal with the mark, COMMIT. Then BEGIN, the ack, its record, COMMIT."""
    assert in_fresh_process(statements_of_a_call, file, tmp_path / "counter") == 8


@pytest.mark.postgresql
def test_statements_on_postgresql(tmp_path):
    """BEGIN, the row, the role, the renewal with the mark, COMMIT. Then the ack with its record."""
    url = postgres.empty_database()
    found = in_fresh_process(statements_of_a_call, url, tmp_path / "counter")
    postgres.drop(url)
    assert found == 6


def test_trips_to_the_thread_of_aiosqlite(file):
    """The lock, three trips for each of two statements, the commit, the pool's rollback, and the ack."""
    assert in_fresh_process(trips_of_a_call, file) == 10
