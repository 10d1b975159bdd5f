"""Counts the statements of a process in psycopg and asyncpg. `pg_stat_statements` misses a prepared BEGIN or COMMIT."""

from __future__ import annotations

import mmap
import sys
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from pathlib import Path
from typing import Any

import psycopg

__all__ = ["count_statements", "statements_in"]


def count_statements(file: Path) -> None:
    """From now on, keep the number of this process's statements in a file. An `executemany` counts once."""
    file.write_bytes(bytes(8))
    with file.open("r+b") as opened:
        count = memoryview(mmap.mmap(opened.fileno(), 0)).cast("q")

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


def statements_in(file: Path) -> int:
    """Return how many statements the process has run so far."""
    return int.from_bytes(file.read_bytes(), sys.byteorder)
