"""Hold or check the write lock from another connection, and back ends with a short lock timeout."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from qstore import open_async_engine, open_engine
from qstore.backends.sqlite.file import StoreFile
from tests.contract.contents import TABLES
from tests.support import mysql, postgres, turso, write_lock
from tests.support.backends import (
    CHOSEN,
    AsyncBackend,
    AsyncConnectionBackend,
    AsyncHostBackend,
    AsyncSessionBackend,
    AsyncWatchedBackend,
    Backend,
    ConnectionBackend,
    HostBackend,
    MySQLServerBackend,
    ServerBackend,
    SessionBackend,
    TursoBackend,
    WatchedBackend,
)

PATIENCE = 0.1
"""The short lock timeout, in seconds."""


@contextmanager
def write_locked(backend: Backend, store: str) -> Iterator[None]:
    """Hold a store's write lock. On a server, lock its tables against all writers."""
    if isinstance(backend, MySQLServerBackend):
        with mysql.connect(backend.url) as locking:
            locking.query(_lock_on_mysql(backend, store))
            yield
        return
    if isinstance(backend, ServerBackend):
        with closing(postgres.connect(backend.url)) as server, server.transaction():
            for table in TABLES[store]:
                server.execute(f"LOCK TABLE {backend.table(store, table)} IN EXCLUSIVE MODE")
            yield
        return
    if isinstance(backend, TursoBackend):
        with turso.locked(backend.path(store)):
            yield
        return
    with closing(sqlite3.connect(backend.path(store), timeout=5, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield
        connection.execute("ROLLBACK")


def _lock_on_mysql(backend: Backend, store: str) -> str:
    return "LOCK TABLES " + ", ".join(f"{backend.table(store, table)} READ" for table in TABLES[store])


def lock_is_free(backend: Backend, store: str) -> bool:
    """Return whether the write lock is free. On a server, whether no client holds a write lock on a table."""
    if isinstance(backend, MySQLServerBackend):
        with mysql.connect(backend.url) as locking:
            locking.query("SET lock_wait_timeout = 1")
            locking.query(_lock_on_mysql(backend, store))  # fails while a transaction has written
        return True
    if isinstance(backend, ServerBackend):
        held = "SELECT count(*) FROM pg_locks AS l JOIN pg_stat_activity AS a USING (pid)"
        held += " WHERE a.datname = current_database() AND a.backend_type = 'client backend'"
        held += " AND l.mode IN ('RowExclusiveLock', 'RowShareLock', 'ExclusiveLock') AND l.relation IS NOT NULL"
        return backend.sql(store, held) == [(0,)]
    if isinstance(backend, TursoBackend):
        return turso.is_free(backend.path(store))
    return write_lock.is_free(backend.path(store))


class ImpatientOpened(Backend):
    """Native files with a short lock timeout."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        patch = pytest.MonkeyPatch()
        patch.setattr(StoreFile, "busy_timeout", PATIENCE)
        self._closing.append(patch.undo)


class ImpatientHost(HostBackend):
    def _create_engine(self, store: str) -> Engine:
        return create_engine(f"sqlite:///{self.path(store)}", connect_args={"timeout": PATIENCE})


class ImpatientConnection(ImpatientHost, ConnectionBackend):
    pass


class ImpatientSession(ImpatientHost, SessionBackend):
    pass


class ImpatientAsync(ImpatientOpened, AsyncBackend):
    """Native files with a short lock timeout, for the async repositories."""


class ImpatientAsyncHost(AsyncHostBackend):
    def _create_async_engine(self, store: str) -> AsyncEngine:
        return create_async_engine(f"sqlite+aiosqlite:///{self.path(store)}", connect_args={"timeout": PATIENCE})


class ImpatientAsyncConnection(ImpatientAsyncHost, AsyncConnectionBackend):
    pass


class ImpatientAsyncSession(ImpatientAsyncHost, AsyncSessionBackend):
    pass


class ImpatientTurso(TursoBackend, WatchedBackend):
    """Native files on a turso engine that qstore opened, with a short lock timeout."""

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        return WatchedBackend._repository(self, store, kind, arguments)

    def _create_engine(self, store: str) -> Engine:
        engine = open_engine(f"sqlite+turso:///{self.path(store)}")
        event.listen(engine.pool, "connect", _impatient)
        return engine


class ImpatientAsyncTurso(TursoBackend, AsyncWatchedBackend):
    """Native files on an async turso engine that qstore opened, with a short lock timeout."""

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        return AsyncWatchedBackend._repository(self, store, kind, arguments)

    def _create_async_engine(self, store: str) -> AsyncEngine:
        engine = open_async_engine(f"sqlite+turso:///{self.path(store)}")
        event.listen(engine.sync_engine.pool, "connect", _impatient)
        return engine


IMPATIENT: dict[str, type[Backend]] = {
    "opened": ImpatientOpened,
    "host": ImpatientHost,
    "connection": ImpatientConnection,
    "session": ImpatientSession,
    "async": ImpatientAsync,
    "async host": ImpatientAsyncHost,
    "async connection": ImpatientAsyncConnection,
    "async session": ImpatientAsyncSession,
    "turso": ImpatientTurso,
    "async turso": ImpatientAsyncTurso,
}
IMPATIENT = {kind: impatient for kind, impatient in IMPATIENT.items() if kind in CHOSEN}


def _impatient(driver: Any, _record: Any) -> None:
    cursor = driver.cursor()
    cursor.execute(f"PRAGMA busy_timeout = {PATIENCE * 1000:.0f}")
    cursor.close()
