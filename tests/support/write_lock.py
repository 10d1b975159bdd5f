"""Check SQLite's write lock from another connection."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any


def is_free(path: Path) -> bool:
    """Return whether the write lock is free."""
    with closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as connection:
        return can_begin(connection)


def can_begin(connection: Any) -> bool:
    """Return whether a connection without a lock timeout can take the write lock."""
    try:
        connection.execute("BEGIN IMMEDIATE")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
            raise
        return False
    connection.execute("ROLLBACK")
    return True
