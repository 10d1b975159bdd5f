"""A pooled connection keeps the isolation level that a listener of the application has set."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import qstore
from qstore import migrate
from qstore.backends.database.mounted_pools import on_own_pool
from tests.support.databases import async_url, empty_database
from tests.support.situations import disposed

pytestmark = pytest.mark.slow


class Base(DeclarativeBase): ...


class Audit(Base):
    __tablename__ = "audits"
    id: Mapped[int] = mapped_column(primary_key=True)


metadata = Base.metadata
tasks = qstore.Tasks(metadata)


@tasks.task
def confirm() -> None: ...


SERVERS = [pytest.param("postgresql", marks=pytest.mark.postgresql), pytest.param("mysql", marks=pytest.mark.mysql)]


@pytest.fixture(params=SERVERS)
def url(request: pytest.FixtureRequest) -> Iterator[URL]:
    """A database with the stores, whose default is REPEATABLE READ."""
    with empty_database(request.param, Path()) as engine:
        metadata.create_all(engine)
        if engine.name == "postgresql":
            with engine.begin() as connection:
                setting = "default_transaction_isolation = 'repeatable read'"
                connection.exec_driver_sql(f"ALTER DATABASE {engine.url.database} SET {setting}")
        yield engine.url


def with_listener(engine: Engine, level: Any) -> Engine:
    @event.listens_for(engine, "connect")
    def set_level(connection, _record) -> None:
        engine.dialect.set_isolation_level(connection, level)

    return engine


def level_of(engine: Engine) -> str:
    with engine.connect() as connection:
        return connection.get_isolation_level()


def checked_out(engine: Any) -> int:
    return int(engine.pool.checkedout())


def test_after_a_send_a_worker_starts(url: URL) -> None:
    with disposed(with_listener(create_engine(url), "READ COMMITTED")) as engine:
        assert level_of(engine) == "READ COMMITTED"
        confirm.send(engine)
        assert level_of(engine) == "READ COMMITTED"
        assert tasks.worker(sessionmaker(engine)).drain() == 1


def test_an_async_send_is_read_committed_and_keeps_the_level(url: URL) -> None:
    pytest.importorskip("asyncpg" if url.get_backend_name() == "postgresql" else "asyncmy")  # optional drivers
    engine = create_async_engine(async_url(url), isolation_level="REPEATABLE READ")
    with_listener(engine.sync_engine, "SERIALIZABLE")
    committed = []
    event.listen(engine.sync_engine, "commit", lambda connection: committed.append(connection.get_isolation_level()))

    async def send() -> str:
        try:
            async with engine.connect():  # SQLAlchemy learns the default level
                pass
            await confirm.send(engine)
            async with engine.connect() as connection:
                return await connection.get_isolation_level()
        finally:
            await engine.dispose()

    assert asyncio.run(send()) == "SERIALIZABLE"
    assert committed == ["READ COMMITTED"]


def test_a_migration_keeps_the_level(url: URL) -> None:
    with disposed(with_listener(create_engine(url), "SERIALIZABLE")) as engine:
        migrate.repair(engine, naming=tasks.stores.naming)
        assert level_of(engine) == "SERIALIZABLE"


def test_a_listener_finds_the_connection_of_a_send_in_the_pool_when_the_transaction_has_ended(url: URL) -> None:
    with disposed(create_engine(url)) as engine:
        assert level_of(engine) == "REPEATABLE READ"
        sessions = sessionmaker(engine)
        seen = []

        @event.listens_for(sessions, "after_transaction_end")
        def note(_session, transaction) -> None:
            if transaction.parent is None:
                seen.append((checked_out(engine), level_of(engine)))

        confirm.send(sessions)
        assert seen == [(0, "REPEATABLE READ")]


def test_a_failed_send_only_closes_its_session(url: URL) -> None:
    with disposed(with_listener(create_engine(url), "SERIALIZABLE")) as engine:
        assert level_of(engine) == "SERIALIZABLE"
        sessions = sessionmaker(engine)
        seen: list[object] = []
        event.listen(sessions, "before_commit", lambda _: 1 / 0)
        event.listen(sessions, "after_rollback", lambda _: seen.append("rollback"))
        event.listen(sessions, "after_transaction_end", lambda *_: seen.append(checked_out(engine)))
        with pytest.raises(ZeroDivisionError):
            confirm.send(sessions)
        assert seen == [0]
        assert level_of(engine) == "SERIALIZABLE"
        assert not tasks.find(engine)


DEADLOCKS = {
    "postgresql": "DO $$ BEGIN RAISE deadlock_detected; END $$",
    "mysql": "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
}


@pytest.mark.parametrize("moment", ["after_begin", "after_flush", "before_commit"])
def test_a_send_that_is_repeated_after_a_deadlock_returns_its_connection_each_time(url: URL, moment: str) -> None:
    with disposed(with_listener(create_engine(url), "SERIALIZABLE")) as engine:
        assert level_of(engine) == "SERIALIZABLE"
        sessions = sessionmaker(engine)
        seen: list[object] = []

        @event.listens_for(sessions, "after_begin")
        def add_row(session, _transaction, connection) -> None:
            session.info["connection"] = connection
            session.add(Audit())

        @event.listens_for(sessions, moment, once=True)
        def deadlock(session, *_) -> None:
            session.info["connection"].execute(text(DEADLOCKS[engine.name]))

        @event.listens_for(sessions, "after_transaction_end")
        def note(_session, transaction) -> None:
            if transaction.parent is None:
                seen.append(checked_out(engine))

        event.listen(sessions, "after_rollback", lambda _: seen.append("rollback"))
        confirm.send(sessions)
        assert seen == ["rollback", 0, 0]
        assert level_of(engine) == "SERIALIZABLE"
        assert len(tasks.find(engine)) == 1


def test_a_send_that_is_repeated_after_a_failed_commit_stores_one_call(url: URL) -> None:
    with disposed(create_engine(url)) as engine:
        assert level_of(engine) == "REPEATABLE READ"
        deadlock = text(DEADLOCKS[engine.name])
        event.listen(engine, "commit", lambda connection: connection.execute(deadlock), once=True)
        confirm.send(engine)
        assert len(tasks.find(engine)) == 1


@pytest.mark.parametrize("url", [pytest.param("mysql", marks=pytest.mark.mysql)], indirect=True)
def test_a_send_that_is_interrupted_while_its_level_is_reset_returns_its_connection(url: URL) -> None:
    with disposed(create_engine(url)) as application:
        engine = on_own_pool(application)  # as for a worker. The second pool needs no reset
        interruption = mock.patch.object(engine.dialect, "reset_isolation_level", side_effect=asyncio.CancelledError)
        with interruption, pytest.raises(asyncio.CancelledError):
            confirm.send(engine)
        assert checked_out(engine) == 0
        assert level_of(engine) == "REPEATABLE READ"
