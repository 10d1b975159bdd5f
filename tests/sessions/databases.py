"""The databases on which the programs run."""

from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, event, insert, make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from tests.sessions.application import SHARED_PLACES, SHARED_RUN, Base, Row, send_once
from tests.support.databases import async_url, empty_database, for_worker

FEATURES = {
    "sqlite": {"BEGIN listener", "ON CONFLICT", "transactional DDL", "writing CTE"},
    "turso": {"ON CONFLICT", "transactional DDL", "writing CTE"},
    "postgresql": {"function", "ON CONFLICT", "transactional DDL", "writing CTE"},
    "mysql": set[str](),
}
"""The features that operations and set-ups can need. With postgres_fdw, PostgreSQL also has a "foreign table"."""


@dataclass(frozen=True)
class Database:
    name: str
    url: URL
    features: set[str]
    plain_engine: Engine
    observer: Connection
    """Is in autocommit mode, and so sees what is stored."""

    @contextmanager
    def engine(self, *, has_begin_listener: bool) -> Iterator[Engine]:
        with _engine(self.url, has_begin_listener=has_begin_listener) as engine:
            yield engine

    @asynccontextmanager
    async def async_engine(self) -> AsyncIterator[AsyncEngine]:
        url = self.url.set(drivername="sqlite+qstore_aioturso") if self.name == "turso" else async_url(self.url)
        engine = create_async_engine(url)
        try:
            yield for_worker(engine)
        finally:
            await engine.dispose()


@contextmanager
def new_database(name: str, path: Path) -> Iterator[Database]:
    """Create a database with the application's tables. `path`: the file for SQLite and turso."""
    with ExitStack() as stack:
        if name == "turso":
            pytest.importorskip("turso", reason="the extra test-all contains it")
            url = make_url(f"sqlite+qstore_turso:///{path}")
        else:
            url = stack.enter_context(empty_database(name, path)).url
        observing = create_engine(url, isolation_level="AUTOCOMMIT")
        stack.callback(observing.dispose)
        observer = stack.enter_context(observing.connect())
        if name == "sqlite":
            observer.exec_driver_sql("PRAGMA journal_mode = WAL")
        # Without the listener, SQLite's driver commits DDL, a write with a CTE and an outermost savepoint at once.
        plain_engine = stack.enter_context(_engine(url, has_begin_listener=name in {"sqlite", "turso"}))
        features = set(FEATURES[name])
        with plain_engine.begin() as connection:
            Base.metadata.create_all(connection)
        with plain_engine.begin() as connection:
            connection.execute(insert(Row), [{"run": SHARED_RUN, "place": place} for place in SHARED_PLACES])
            send_once(connection)
        if name == "postgresql":
            _create_function(observer)
            if observer.scalar(text("SELECT true FROM pg_available_extensions WHERE name = 'postgres_fdw'")):
                _create_foreign_table(observer)
                features.add("foreign table")
        yield Database(name, url, features, plain_engine, observer)


@contextmanager
def _engine(url: URL, *, has_begin_listener: bool) -> Iterator[Engine]:
    engine = create_engine(url)
    if has_begin_listener:
        event.listen(engine, "connect", lambda driver, _: setattr(driver, "isolation_level", None))
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    try:
        yield for_worker(engine)
    finally:
        engine.dispose()


def _create_function(connection: Connection) -> None:
    body = "INSERT INTO effects VALUES ($1, $2, 0, 'new')"
    connection.exec_driver_sql(f"CREATE FUNCTION add_effect(int, int) RETURNS void LANGUAGE sql AS $body${body}$body$")


def _create_foreign_table(connection: Connection) -> None:
    """The foreign server is the same database, over a second connection."""
    url = connection.engine.url
    port = connection.scalar(text("SHOW port"))
    address = f"host '{url.query.get('host', url.host)}', port '{port}', dbname '{url.database}'"
    for statement in (
        "CREATE TABLE remote_effects (run integer, place integer)",
        "CREATE EXTENSION postgres_fdw",
        f"CREATE SERVER itself FOREIGN DATA WRAPPER postgres_fdw OPTIONS ({address})",
        f"CREATE USER MAPPING FOR CURRENT_USER SERVER itself OPTIONS (user '{url.username}')",
        "CREATE FOREIGN TABLE foreign_effects (run int, place int) SERVER itself OPTIONS (table_name 'remote_effects')",
    ):
        connection.exec_driver_sql(statement)
