"""An application with a table and both queues in one database, and its workers of both kinds."""

import asyncio
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from qstore import AsyncWorker, Event, Worker, migrate, mount, open_async_engine, open_engine
from tests.support import mysql, postgres
from tests.support.databases import async_url, for_worker
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive, on_mysql, on_postgresql
from tests.support.servers import require_marker
from tests.support.situations import host_engine, recipe_engine

__all__ = ["EMPTIED", "STORES", "Effect", "Shop", "also_on_server", "id_of", "join_handlers", "shop_on"]


EMPTIED = "emptied postgresql"
"""A database that the tests share, and that each finds empty. For tests that change no table or setting."""


class Base(DeclarativeBase):
    """Declarative base of the application."""


class Effect(Base):
    """What a handler has done. A message that is handled twice has two rows."""

    __tablename__ = "effects"

    id: Mapped[int] = mapped_column(primary_key=True)
    message: Mapped[int]


STORES = mount(Base)

ENGINES: dict[str, Callable[[Path], Engine]] = {
    "sqlite": host_engine,
    "recipe": recipe_engine,
    "open_engine": open_engine,
}

Body = Callable[..., object]


def id_of(message: Any) -> int:
    """Return the seq or id of a message."""
    return int(message.seq if hasattr(message, "seq") else message.id)


class Shop:
    """The application. `store`: the queue that it uses. `awaited`: whether its workers are async."""

    def __init__(self, engine: Engine, database: str, store: str, *, awaited: bool) -> None:
        self.engine, self.database, self.store, self.awaited = engine, database, store, awaited
        self.queue: Any = STORES.transport(engine) if store == "transport" else STORES.localqueue(engine)

    def add_activity(self) -> None:
        """Add the activity store, which the mount does not have."""
        migrate.upgrade(self.engine, stores=["activity"], naming=STORES.naming)

    def send(self, *groups: str) -> list[int]:
        """Send messages, and return their ids. Only the transport has groups."""
        if self.store == "transport":
            return [self.queue.publish(group, Event(kind=group)) for group in groups]
        return [self.queue.send(group) for group in groups]

    def take(self, visibility: float) -> Any:
        """Take a message, as another worker does."""
        if self.store == "transport":
            return self.queue.claim("another worker", visibility)
        return next(iter(self.queue.receive(visibility_timeout=visibility)), None)

    def lose(self, count: int) -> list[int]:
        """Take messages, as a worker that is killed, and wait until their leases have expired. Returns their ids."""
        if self.store == "transport":
            taken = self.queue.claim_many("killed worker", count, 0.01)
        else:
            taken = self.queue.receive(count, visibility_timeout=0.01)
        time.sleep(0.05)
        return [id_of(message) for message in taken]

    def worker(self, body: Body, *, in_session: bool = True, **arguments: Any) -> Any:
        """Create a worker. `body` is a sync function, and an async worker calls it too.

        It gets a sync session if `in_session` is set, and the message.
        """
        if self.awaited:
            return AwaitedWorker(self, body, in_session, arguments)
        if in_session:
            arguments["session"] = sessionmaker(for_worker(self.engine))
        return Worker(self.queue, body, **arguments)

    def rows(self, statement: str) -> list[tuple[Any, ...]]:
        with self.engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(statement))]

    def effects(self) -> list[int]:
        """Return the ids of the messages whose effects are committed."""
        with Session(self.engine) as session:
            return sorted(session.scalars(select(Effect.message)))

    def dead_letters(self) -> list[tuple[int, str]]:
        """Return the attempts and the reason of each dead letter."""
        letters = self.rows(f"SELECT attempts, reason FROM qstore_{self.store}_dead_letters ORDER BY 1")
        return [(int(attempts), str(reason)) for attempts, reason in letters]

    def waiting(self) -> int:
        """Return the number of messages in the queue, leased or not."""
        [(count,)] = self.rows(f"SELECT count(*) FROM qstore_{self.store}_messages")
        return int(count)

    def leased(self) -> int:
        """Return the number of messages that a worker has."""
        held = "locked_by IS NOT NULL AND locked_by <> '__parked__'"
        if self.store == "localqueue":
            held = f"visible_at > {time.time() * 1000:.0f}"
        [(count,)] = self.rows(f"SELECT count(*) FROM qstore_{self.store}_messages WHERE {held}")
        return int(count)


class AwaitedWorker:
    """An AsyncWorker that sync tests can use. Each run has its own event loop and engine."""

    def __init__(self, shop: Shop, body: Body, in_session: bool, arguments: dict[str, Any]) -> None:
        self._shop, self._body, self._in_session, self._arguments = shop, body, in_session, arguments
        self._worker: AsyncWorker | None = None
        self._is_stopped = False

    def drain(self) -> int:
        return int(asyncio.run(self._call("drain")))

    def run(self) -> None:
        asyncio.run(self._call("run"))

    def stop(self) -> None:
        self._is_stopped = True
        if self._worker is not None:
            self._worker.stop()

    def create(self, engine: AsyncEngine) -> AsyncWorker:
        session = async_sessionmaker(for_worker(engine)) if self._in_session else None
        handler: Any = self._with_session if self._in_session else self._without_session
        return AsyncWorker(getattr(STORES, self._shop.store)(engine), handler, session=session, **self._arguments)

    async def _call(self, method: str) -> Any:
        engine = async_engine(self._shop.engine.url, self._shop.database)
        try:
            self._worker = self.create(engine)
            if self._is_stopped:
                self._worker.stop()
            return await getattr(self._worker, method)()
        finally:
            self._worker = None
            await engine.dispose()

    async def _with_session(self, session: AsyncSession, message: Any) -> None:
        await session.run_sync(self._body, message)

    async def _without_session(self, message: Any) -> None:
        await asyncio.to_thread(self._body, message)


def async_engine(url: URL, database: str) -> AsyncEngine:
    if database == "open_engine":
        return open_async_engine(str(url.database))
    return create_async_engine(url if database == "postgresql" else async_url(url))


def join_handlers(at_most: float) -> None:
    """Wait for handlers that end after their worker. They still have a connection."""
    for thread in threading.enumerate():
        if thread.name.startswith("qstore-worker"):
            thread.join(at_most)


KINDS_BUT_MYSQL = ["sqlite", exhaustive("recipe"), exhaustive("open_engine"), POSTGRESQL]


def also_on_server(database: str) -> list[Any]:
    """Return a kind of SQLite database, a slow case on PostgreSQL and an exhaustive one on MySQL."""
    return [database, on_postgresql(pytest.param(EMPTIED, id="postgresql")), exhaustive(MYSQL)]


@cache
def _shared_database() -> tuple[URL, str]:
    """Create the database of `EMPTIED`. Returns its URL, and the statements that empty it."""
    engine = create_engine(url := postgres.empty_database())
    with engine.begin() as connection:
        Base.metadata.create_all(connection)
        tables = [it for it in reversed(Base.metadata.sorted_tables) if not connection.execute(select(it)).first()]
    engine.dispose()
    others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    return url, ";".join(
        [
            f"SELECT pg_terminate_backend(pid) FROM {others}",  # a handler of an earlier test may still hang
            *(f"DELETE FROM {table.name}" for table in tables),
            "SELECT setval(oid, 1, false) FROM pg_class WHERE relkind = 'S'",
        ]
    )


@cache
def _template() -> URL:
    engine = create_engine(postgres.empty_database())
    Base.metadata.create_all(engine)
    engine.dispose()
    return engine.url


@cache
def _shared_on_mysql() -> tuple[URL, set[str]]:
    """Create the database that the tests share. Returns its URL and its tables."""
    engine = create_engine(mysql.empty_database())
    Base.metadata.create_all(engine)
    engine.dispose()
    return engine.url, mysql.tables(engine.url)


def _emptied_on_mysql() -> URL:
    """Return the shared database with only its first tables, all empty. A test can add and drop tables."""
    require_marker("mysql")
    url, first_tables = _shared_on_mysql()
    mysql.end_sessions(url)  # a handler of an earlier test may still hang
    tables = mysql.tables(url)
    if first_tables - tables:
        _shared_on_mysql.cache_clear()
        return _shared_on_mysql()[0]
    if added := tables - first_tables:
        mysql.rows(url, f"DROP TABLE {', '.join(added)}")
    mysql.empty_tables(url)
    return url


@contextmanager
def shop_on(database: str, directory: Path, store: str, *, awaited: bool = False) -> Iterator[Shop]:
    """Create the application's database."""
    path = directory / "shop.sqlite"
    url = postgres.copy_of(_template()) if database == "postgresql" else None
    if url is not None:
        engine = create_engine(url)
    elif database == EMPTIED:
        shared, emptying = _shared_database()
        with postgres.connect(shared) as server:
            server.execute(emptying.encode())
        engine = create_engine(shared)
    elif database == "mysql":
        engine = create_engine(_emptied_on_mysql())
    else:
        with closing(sqlite3.connect(path)) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
        engine = ENGINES[database](path)
    try:
        if engine.name == "sqlite":
            Base.metadata.create_all(engine)
        yield Shop(engine, "postgresql" if database == EMPTIED else database, store, awaited=awaited)
    finally:
        join_handlers(1)
        engine.dispose()
        if url is not None:
            postgres.drop(url)


def cases_of_file_shop(server: str) -> list[Any]:
    """`server`: `EMPTIED`, or "postgresql" for a test that changes the tables."""
    on_file = [("open_engine", "transport", "threads"), ("open_engine", "localqueue", "tasks")]
    on_server = [(server, "transport", "tasks"), (server, "localqueue", "threads")]
    with_mysql = [("mysql", "transport", "threads"), ("mysql", "localqueue", "tasks")]
    return [
        *(pytest.param(case, id="-".join(case[1:])) for case in on_file),
        *(exhaustive(pytest.param(("open_engine", *case[1:]), id="-".join(case[1:]))) for case in on_server),
        *(on_postgresql(pytest.param(case, id="-".join(["postgresql", *case[1:]]))) for case in on_server),
        *(exhaustive(on_mysql(pytest.param(case, id="-".join(case)))) for case in with_mysql),
    ]
