"""Inspects a SQLite file before qstore opens it, without changing the file or its write-ahead log."""

import os
import sqlite3
import stat
import time
from collections.abc import Callable
from contextlib import closing

from sqlalchemy import URL, Connection, StaticPool, create_engine
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.error_kinds import primary_code
from qstore.backends.database.errors import BUSY_TIMEOUT, translating_errors, translating_probe_errors
from qstore.backends.sqlite.file_lock import OPEN_LOCK_TIMEOUT, sqlite_open_lock, uri
from qstore.backends.sqlite.fork import short_connection
from qstore.errors import FormatError

OLDEST_SQLITE = (3, 35, 0)
"""The oldest supported SQLite. It is the first with RETURNING."""

TURSO = "sqlite+qstore_turso"
"""The name under which SQLAlchemy knows qstore's sync dialect for turso."""

ASYNC_TURSO = "sqlite+qstore_aioturso"
"""The name under which SQLAlchemy knows qstore's async dialect for turso."""

_TRY_NEXT_MODE = (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY)
"""SQLite's results if a file can perhaps be opened in another mode."""

_SMALLEST_PAGE = 512


def check_version(target: Callable[[], str]) -> None:
    """Raise FormatError if the SQLite library is too old."""
    if sqlite3.sqlite_version_info < OLDEST_SQLITE:
        raise FormatError(
            "this Python's SQLite library is too old",
            found=f"SQLite {sqlite3.sqlite_version}",
            supported=f"SQLite {'.'.join(map(str, OLDEST_SQLITE))} or newer",
            target=target(),
        )


def on_turso(url: URL) -> bool:
    """Whether an engine with this URL uses turso."""
    return url.drivername in (TURSO, ASYNC_TURSO)


def refuse_other_files(path: str) -> None:
    """Raise FormatError for a directory, or a file that is too short to be a database. Does not open the file."""
    try:
        found = os.stat(path)
    except OSError:
        return
    if not stat.S_ISREG(found.st_mode) or 0 < found.st_size < _SMALLEST_PAGE:
        raise FormatError(
            "the file is not a SQLite database",
            found=f"{found.st_size} bytes" if stat.S_ISREG(found.st_mode) else "no regular file",
            supported="a SQLite database, or an absent or empty file",
            target=path,
        )


def probe[T](path: str, inspect: Callable[[Connection], T], *, timeout: float = OPEN_LOCK_TIMEOUT) -> T | None:
    """Return what `inspect` finds in a file; None if there is no file. FormatError if it is not a database.

    `timeout`: how many seconds to wait if the file is open in turso.
    """
    check_version(lambda: path)
    refuse_other_files(path)
    if not os.path.exists(path):
        return None
    with sqlite_open_lock(path, timeout=timeout), short_connection(path):
        return _probe(path, inspect)


def _probe[T](path: str, inspect: Callable[[Connection], T]) -> T:
    """Open the file in the mode that changes neither it nor its write-ahead log.

    If the file has a log, a writable connection would write it back into the file when it is closed. If the file has
    none, a read-only connection would leave an empty one.

    SQLite may rebuild the log's index (`-shm`). Do not prevent this with `readonly_shm` or a hard link: all connections
    of a process use the index that the first one has opened. Other threads could then not write, or would lose commits.
    """
    first, second = ("mode=ro", "mode=rw") if has_nonempty_log(path) else ("mode=rw", "mode=ro")
    with translating_errors(path):
        try:
            return retry_while_busy(lambda: _inspect(path, first, inspect))
        except sqlite3.OperationalError as error:
            if primary_code(error) not in _TRY_NEXT_MODE:
                raise
        return retry_while_busy(lambda: _inspect(path, second, inspect))


def _inspect[T](path: str, mode: str, inspect: Callable[[Connection], T]) -> T:
    driver = sqlite3.connect(uri(path, mode), uri=True, timeout=BUSY_TIMEOUT, isolation_level=None)
    engine = create_engine(URL.create("sqlite", database=path), creator=lambda: driver, poolclass=StaticPool)
    with closing(driver), translating_probe_errors(path), engine.connect() as connection:
        try:
            driver.execute("BEGIN")  # one snapshot for all queries
            return inspect(connection)
        except DBAPIError as error:
            raise error.orig or error from error


def has_nonempty_log(path: str) -> bool:
    """Whether there is a write-ahead log beside the file that is not empty. Does not open it."""
    try:
        return os.stat(os.path.realpath(path) + "-wal").st_size > 0
    except FileNotFoundError:
        return False


def retry_while_busy[T](attempt: Callable[[], T]) -> T:
    """Repeat an attempt for up to BUSY_TIMEOUT while SQLite is busy.

    SQLite itself does not wait if another process sets up or recovers the write-ahead log.
    """
    deadline = time.monotonic() + BUSY_TIMEOUT
    pause = 0.001
    while True:
        try:
            return attempt()
        except sqlite3.OperationalError as error:
            if primary_code(error) != sqlite3.SQLITE_BUSY or time.monotonic() > deadline:
                raise
        time.sleep(pause)
        pause = min(pause * 2, 0.05)
