"""SQLAlchemy dialect for turso with async engines, `sqlite+qstore_aioturso`. Each connection runs in its own thread."""

from functools import partial
from typing import Any

from sqlalchemy import URL
from sqlalchemy.dialects.sqlite.aiosqlite import SQLiteDialect_aiosqlite

from qstore.backends.sqlite.async_engine import threaded_connection
from qstore.backends.turso.dbapi import Connection
from qstore.backends.turso.dialect import Turso


class AsyncTursoDialect(Turso, SQLiteDialect_aiosqlite):  # type: ignore[misc]  # SQLAlchemy uses literal types
    """The async dialect. It uses the driver in `qstore.backends.turso.dbapi` and the threads of aiosqlite."""

    driver = "qstore_aioturso"
    supports_statement_cache = True

    def create_connect_args(self, url: URL) -> Any:
        """Return the arguments that make SQLAlchemy create turso connections in place of aiosqlite's."""
        return [], {"async_creator_fn": partial(threaded_connection, partial(Connection, url.database or ""))}
