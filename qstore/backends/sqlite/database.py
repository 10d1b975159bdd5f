"""A store on a SQLite file that qstore opened."""

import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, override

from sqlalchemy import Connection, Engine, NullPool

from qstore.backends.database.database import EngineDatabase, Undo
from qstore.backends.database.error_kinds import ERRORS, is_busy
from qstore.backends.database.transaction import StoreContext, Transaction
from qstore.backends.database.watcher import Watcher
from qstore.backends.sqlite.engine import engine_on
from qstore.backends.sqlite.file import StoreFile
from qstore.backends.sqlite.group_commit import GroupCommit, PendingWrite, SQLiteTransaction
from qstore.backends.sqlite.probe import retry_while_busy
from qstore.backends.sqlite.watcher import FileWatcher
from qstore.errors import QstoreError


class OpenedSQLiteDatabase(EngineDatabase):
    """A store on an engine that qstore opened on a file."""

    dialect = "sqlite"

    def __init__(self, engine: Engine, context: StoreContext) -> None:
        super().__init__(engine, context)
        self._file: StoreFile = engine.get_execution_options()["qstore_file"]
        # One writer queue for each file and process: all repositories on the file share it.
        self.writer: GroupCommit = self._file.writer or GroupCommit(self._file)
        self._file.writer = self.writer
        self._file.watcher = self._file.watcher or FileWatcher(self.writer)

    @property
    @override
    def watcher(self) -> Watcher:
        return self._file.watcher  # type: ignore[no-any-return]  # the file was defined first

    @override
    def read[*Ts, R](self, operation: Callable[[Transaction, *Ts], R], *args: *Ts) -> R:
        writer = self.writer
        idle = writer.idle
        try:
            # The frequent cases of `acquire` and `release`, whose calls would take a twentieth of the time of a get.
            try:
                cursor = idle.pop()
            except IndexError:
                cursor = writer.acquire()
            try:
                if time.monotonic() >= self._file.next_check:
                    self._file.check(cursor.connection)
                transaction = SQLiteTransaction(cursor, self.context)
                try:
                    result = operation(transaction, *args)
                except sqlite3.OperationalError as error:
                    if not is_busy(error):  # SQLite does not wait while another process recovers the log
                        raise
                    result = retry_while_busy(lambda: operation(transaction, *args))
            except BaseException:
                failed = cursor
                cursor = failed.connection.cursor()  # as in `GroupCommit._write_now`
                failed.close()
                raise
            finally:
                if len(idle) < writer.max_idle:
                    idle.append(cursor)
                else:
                    writer.release(cursor)
        except ERRORS as error:
            self.raise_translated(error)
        else:
            if transaction.cleanup is not None:
                self._clean_up(*transaction.cleanup)
        finally:
            if self._disposed:
                self._close_idle()
        return result

    @override
    def write[*Ts, R](self, operation: Callable[[Transaction, *Ts], R], *args: *Ts, undo: Undo[R] | None = None) -> R:
        write = PendingWrite(self.context, operation, args, undo)
        try:
            self.writer.write(write)
            if write.error is not None:
                raise write.error  # noqa: TRY301  it is translated below
            return write.result  # type: ignore[no-any-return]  # it is this operation's
        except BaseException as error:
            self.writer.abandon(write)
            write.error = None  # it refers to this frame, so its connection would stay open until a garbage collection
            if isinstance(error, ERRORS):
                self.raise_translated(error)
            raise
        finally:
            if self._disposed:
                self._close_idle()

    @override
    def _close_idle(self) -> None:
        self.writer.close()

    @override
    def _connect(self) -> Connection:
        return engine_on(self._file, pool=NullPool).connect()  # without a greenlet, an async engine cannot connect

    def _clean_up(self, operation: Callable[..., object], args: tuple[Any, ...]) -> None:
        """Run a best-effort write, unless the write lock is taken."""
        if not self._file.read_only:
            with suppress(QstoreError, *ERRORS):
                self.writer.write_if_free(PendingWrite(self.context, operation, args, None))
