"""Translates turso's errors to those of `sqlite3`, with SQLite's result codes.

turso's error classes have no common base class, some cannot be imported, and most have no code. So this module
recognizes an error by the name of its class and by its text.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

_KINDS: dict[str, tuple[type[sqlite3.Error], str]] = {
    "Busy": (sqlite3.OperationalError, "SQLITE_BUSY"),
    "BusySnapshot": (sqlite3.OperationalError, "SQLITE_BUSY_SNAPSHOT"),
    "Constraint": (sqlite3.IntegrityError, "SQLITE_CONSTRAINT"),
    "Corrupt": (sqlite3.DatabaseError, "SQLITE_CORRUPT"),
    "DatabaseFull": (sqlite3.OperationalError, "SQLITE_FULL"),
    "Interrupt": (sqlite3.OperationalError, "SQLITE_INTERRUPT"),
    "IoError": (sqlite3.OperationalError, "SQLITE_IOERR"),
    "SyncError": (sqlite3.OperationalError, "SQLITE_IOERR_FSYNC"),
    "Misuse": (sqlite3.ProgrammingError, "SQLITE_MISUSE"),
    "NotAdb": (sqlite3.DatabaseError, "SQLITE_NOTADB"),
    "Readonly": (sqlite3.OperationalError, "SQLITE_READONLY"),
}

_TEXTS = {
    "query_only mode": "Readonly",
    "No space left": "DatabaseFull",
    "storage full": "DatabaseFull",
    "File too large": "DatabaseFull",
    # Rust's names of errors of the operating system:
    "StorageFull": "DatabaseFull",
    "QuotaExceeded": "DatabaseFull",
    "FileTooLarge": "DatabaseFull",
    "open: ReadOnlyFilesystem": "Readonly",
    "ReadOnlyFilesystem": "IoError",  # the disk became read-only during a write, so the data can be there
    "database is locked": "Busy",
    "not a database": "NotAdb",
    "constraint failed": "Constraint",
    "schema changed": "BusySnapshot",  # inside a transaction; outside, the statement is prepared again
}
"""Maps a part of the text of a generic error to the kind of error."""


@contextmanager
def as_sqlite() -> Iterator[None]:
    """Translate the errors of turso that are raised inside."""
    try:
        yield
    except Exception as error:
        found = error.__context__ if type(error).__module__ == "turso.lib" and error.__context__ else error
        if not type(found).__module__.startswith("turso"):
            raise
        raise _sqlite_error(type(found).__name__, str(found)) from error


def busy_error() -> sqlite3.Error:
    """Return the error that `sqlite3` raises if another connection has the lock."""
    return _sqlite_error("Busy", "database is locked")


def _sqlite_error(name: str, text: str) -> sqlite3.Error:
    if name == "IoError" and text.startswith("sync"):  # whatever the cause, the data can be on the disk
        name = "SyncError"
    elif name not in _KINDS or name == "IoError":
        name = next((known for part, known in _TEXTS.items() if part in text), name)
    kind, code = _KINDS.get(name, (sqlite3.OperationalError, "SQLITE_ERROR"))
    error = kind(text)
    error.sqlite_errorname = code
    error.sqlite_errorcode = getattr(sqlite3, code)
    return error
