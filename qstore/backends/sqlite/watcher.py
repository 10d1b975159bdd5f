"""Finds out when a SQLite file changes: one thread of the process polls `PRAGMA data_version`."""

import logging
import sqlite3
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, override

from sqlalchemy import Connection

from qstore.backends.database.application_loop import closing_lock
from qstore.backends.database.engine_watcher import EngineWatcher
from qstore.backends.database.transaction import Row, StoreContext
from qstore.backends.database.watcher import Watcher
from qstore.backends.sqlite.aiosqlite_calls import call_in_thread, plain_cursor
from qstore.backends.sqlite.group_commit import GroupCommit, SQLiteTransaction
from qstore.compat.sqlalchemy.events import listeners_of
from qstore.compat.sqlalchemy.greenlets import await_only

SHORTEST_INTERVAL = 0.001
"""The fewest seconds between two polls. The interval is a tenth of the time since the last change."""

LONGEST_INTERVAL = 0.018
"""The most seconds between two polls."""


LONGEST_FIRST_INTERVAL = 0.005
"""The polls after a change begin with a tenth of the time between the last two messages, but at most with this."""


class DataVersionWatcher(Watcher):
    """Polls a number that SQLite changes with each commit of another connection."""

    slow_poll = 0.5  # if the clock jumps, a message that becomes due waits at most this long
    linger = 0.1
    counts_in_one_statement = False
    _version: Any = None
    _changed_at = _woken_at = 0.0
    _first_interval = SHORTEST_INTERVAL
    _closing_lock: AbstractContextManager[object] = nullcontext()
    """sqlite3 can crash the process if another thread closes the connection during a statement."""

    @abstractmethod
    def cursor(self) -> Any:
        """Return a cursor of the driver, on the connection of the thread."""

    @override
    def note_wake_up(self, *, was_due: bool) -> None:
        now = time.monotonic()
        self._first_interval = min(max((now - self._woken_at) / 10, SHORTEST_INTERVAL), LONGEST_FIRST_INTERVAL)
        self._woken_at = now

    @override
    def wait_for_change(self, timeout: float) -> None:
        now = time.monotonic()
        ends = now + timeout
        cursor = self.cursor()
        while True:
            interval = min(max((now - self._changed_at) / 10, self._first_interval), LONGEST_INTERVAL)
            is_announced = self._change.acquire(timeout=min(interval, timeout))
            last = self._version
            with self._closing_lock:
                cursor.execute("PRAGMA data_version")
                self._version = cursor.fetchone()
            now = time.monotonic()
            if is_announced or self._version != last:
                self._changed_at = now
                return
            if now >= ends:
                return


class FileWatcher(DataVersionWatcher):
    """Wakes the calls that wait for messages in a file that qstore opened.

    Writers of the same process announce their changes. Polling finds those of other processes and of sessions.
    """

    def __init__(self, writer: GroupCommit) -> None:
        super().__init__()
        self._writer = writer

    @override
    @contextmanager
    def connect(self) -> Iterator[None]:
        self._cursor = self._writer.acquire()
        try:
            yield
        except sqlite3.Error:
            failed = self._cursor
            self._cursor = failed.connection.cursor()  # as in `GroupCommit._write_now`
            failed.close()
            raise
        finally:
            self._writer.release(self._cursor)
            del self._cursor

    @override
    def read[R](self, context: StoreContext, operation: Callable[..., R], *args: Any) -> R:
        self._writer.file.check(self._cursor.connection)  # an error if the file was deleted or replaced
        return operation(SQLiteTransaction(self._cursor, context), *args)

    @override
    def select(self, sql: str) -> Row:
        self._writer.file.check(self._cursor.connection)
        row: Row = self._cursor.execute(sql).fetchall()[0]
        return row

    @override
    def cursor(self) -> sqlite3.Cursor:
        return self._cursor


class HostEngineWatcher(DataVersionWatcher, EngineWatcher):
    """Wakes the calls that wait for messages in a file that the application's engine opens.

    It uses the sqlite3 connection directly, which takes a fraction of the CPU time of SQLAlchemy and aiosqlite.
    Statements on tables pass SQLAlchemy only while a listener or the log would show them.
    """

    _plain: sqlite3.Cursor | None = None
    """A cursor of the sqlite3 connection. None if this thread cannot use the connection directly."""

    @override
    @contextmanager
    def connect(self) -> Iterator[None]:
        with super().connect():
            self._plain = _direct_cursor(_prepared_connection(self._connection))
            self._closing_lock = nullcontext() if self._plain is None else closing_lock(self._connection)
            try:
                yield
            finally:
                cursor = self._plain
                self._plain = None
                if cursor is not None:
                    with self._closing_lock:
                        cursor.close()

    @override
    def read[R](self, context: StoreContext, operation: Callable[..., R], *args: Any) -> R:
        if self._plain is None or _is_observed(self._connection):
            return super().read(context, operation, *args)
        with self._closing_lock:
            return operation(SQLiteTransaction(self._plain, context), *args)

    @override
    def select(self, sql: str) -> Row:
        if self._plain is None or _is_observed(self._connection):
            return super().select(sql)
        with self._closing_lock:
            row: Row = self._plain.execute(sql).fetchall()[0]
        return row

    @override
    def cursor(self) -> Any:
        return self._plain or self._connection.connection.cursor()


def _prepared_connection(connection: Connection) -> object:
    """Return the driver's connection, or the one inside aiosqlite's, set up so that a read begins no transaction."""
    driver = connection.connection.driver_connection
    if connection.dialect.driver == "aiosqlite":
        return await_only(call_in_thread(driver, lambda cursor: _leave_transaction(cursor.connection)))
    return _leave_transaction(driver)


def _leave_transaction(driver: Any) -> object:
    """Undo `autocommit=False`, and return the connection. In a transaction, polls see no change and block writers."""
    if getattr(driver, "autocommit", None) is False:
        driver.autocommit = sqlite3.LEGACY_TRANSACTION_CONTROL
    driver.commit()
    return driver


def _direct_cursor(driver: object) -> sqlite3.Cursor | None:
    """Return a cursor if this thread can use the connection. aiosqlite's own thread is idle during its statements."""
    if not isinstance(driver, sqlite3.Connection):
        return None
    try:
        return plain_cursor(driver)
    except sqlite3.ProgrammingError:  # aiosqlite with check_same_thread=True
        return None


def _is_observed(connection: Connection) -> bool:
    """Whether SQLAlchemy logs the statements of a connection, or a listener of all engines gets them."""
    listeners = listeners_of(connection)
    is_logged = connection.engine.logger.isEnabledFor(logging.INFO)
    return bool(is_logged or listeners.before_cursor_execute or listeners.after_cursor_execute)
