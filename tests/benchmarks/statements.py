"""Counts the statements of a process in its drivers. `pg_stat_statements` misses a prepared BEGIN or COMMIT."""

import mmap
import sqlite3
import sys
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from pathlib import Path
from typing import Any

import psycopg

__all__ = ["count_sqlite_statements", "count_statements", "statements_in"]


def count_statements(file: Path) -> None:
    """From now on, keep the number of statements of psycopg and asyncpg in a file. An `executemany` counts once."""
    count = _counter(file)

    def counted(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            count[0] += 1
            return method(*args, **kwargs)

        return call

    asyncpg, fetches = import_module("asyncpg"), ["fetch", "fetchrow", "fetchval", "executemany"]
    for cls, names in (
        (psycopg.Cursor, ["execute", "executemany"]),
        (psycopg.AsyncCursor, ["execute", "executemany"]),
        (psycopg.BaseConnection, ["_exec_command"]),  # no public method sees the implicit BEGIN
        (asyncpg.Connection, ["execute", *fetches]),
        (asyncpg.prepared_stmt.PreparedStatement, fetches),
    ):
        for name in names:
            setattr(cls, name, counted(getattr(cls, name)))


def count_sqlite_statements(file: Path) -> None:
    """Do the same for new connections of sqlite3, without the polls of `PRAGMA data_version`."""
    count = _counter(file)
    connect = sqlite3.connect

    def connect_with_trace(*args: Any, **kwargs: Any) -> sqlite3.Connection:
        previous = ""

        def trace(statement: str) -> None:
            nonlocal previous
            if statement != previous and "data_version" not in statement:  # each trigger repeats its statement
                count[0] += 1
            previous = statement

        connection: sqlite3.Connection = connect(*args, **kwargs)
        connection.set_trace_callback(trace)
        return connection

    for module in (sqlite3, sqlite3.dbapi2):
        vars(module)["connect"] = connect_with_trace


def _counter(file: Path) -> memoryview:
    file.write_bytes(bytes(8))
    with file.open("r+b") as opened:
        return memoryview(mmap.mmap(opened.fileno(), 0)).cast("q")


def statements_in(file: Path) -> int:
    """Return how many statements the process has run so far."""
    return int.from_bytes(file.read_bytes(), sys.byteorder)
