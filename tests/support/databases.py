"""Empty databases for tests that run on SQLite and on PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import Engine, create_engine

from tests.support import mysql, postgres

__all__ = ["empty_database"]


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
