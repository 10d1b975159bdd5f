"""Empty databases, URLs and engines for tests that run on each kind of database."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import URL, Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine

from tests.support import mysql, postgres

__all__ = ["async_url", "empty_database", "for_worker"]


@contextmanager
def empty_database(dialect: str, path: Path) -> Iterator[Engine]:
    """Create an empty database and an engine on it, as an application does. `path`: the file for SQLite."""
    if dialect == "mysql":
        with mysql.temporary(mysql.empty_database()) as made:
            engine = create_engine(made)
            yield engine
            engine.dispose()
        return
    url = f"sqlite:///{path}" if dialect == "sqlite" else postgres.empty_database()
    engine = create_engine(url)
    try:
        yield engine
    finally:
        engine.dispose()
        if not isinstance(url, str):
            postgres.drop(url)


def async_url(url: URL) -> URL:
    """Return the URL with the usual async driver of its database."""
    if url.get_backend_name() == "mysql":
        return mysql.with_driver(url, "asyncmy")
    return url.set(drivername="sqlite+aiosqlite" if url.get_backend_name() == "sqlite" else "postgresql+asyncpg")


def for_worker[E: (Engine, AsyncEngine)](engine: E) -> E:
    """Return the engine for a worker's sessions, which on MySQL is READ COMMITTED unless the test has set a level."""
    if engine.name != "mysql" or "isolation_level" in engine.get_execution_options():
        return engine
    return engine.execution_options(isolation_level="READ COMMITTED")
