"""The writer queue of a SQLite file: writes of several threads and tasks share a commit.

A write runs in the thread that calls it if the write lock is free. Otherwise it is queued, and a background thread runs
all queued writes in one transaction. So they share one commit, and one fsync.

Python can raise an exception at almost any point of a caller's thread: signal handlers do so in the main thread, and
the time limits of some task queues in others. An interrupted caller must not harm the others. So callers never run each
other's writes, and never hold a Python lock. They only hold SQLite's write lock, and `connection.rollback()` releases
it in one C call: Python raises nothing between the start of an `except` block and the end of its first C call.
"""

import _thread  # starts a thread in one C call. An interrupted `threading.Thread.start` may or may not have started it
import asyncio
import queue
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, override
from weakref import finalize

from qstore.backends.database.errors import nested_write_error
from qstore.backends.database.transaction import Row, StoreContext, Transaction
from qstore.backends.sql import Statement
from qstore.backends.sqlite.file import StoreFile
from qstore.backends.sqlite.lock_queue import LockQueue

MAX_IDLE = 8
"""The most connections that stay open while no operation uses them."""


MAX_BATCH = 500
"""The most writes that share a commit."""

THREAD_IDLE_SECONDS = 0.1
"""Seconds without a write after which the background thread ends."""

START_INTERVAL = 1.0
"""Seconds after which a caller whose write is queued checks that the background thread runs."""


@dataclass(slots=True, eq=False)
class PendingWrite:
    """A write that a caller has submitted: its operation and arguments, and later its result or error."""

    context: StoreContext
    operation: Callable[..., Any]
    args: tuple[Any, ...]
    undo: Callable[..., object] | None
    result: Any = None
    error: BaseException | None = None
    is_abandoned: bool = False
    notify: Callable[[], object] = lambda: None
    """Tells the caller that the write has finished. Calling it twice is harmless."""
    deadline: float = 0.0

    def run(self, transaction: Transaction, cursor: sqlite3.Cursor, *, savepoint: bool) -> None:
        """Run the operation. If it fails, undo it; without a savepoint, undo the whole transaction."""
        self.error = None
        if self.is_abandoned:
            return
        if savepoint:
            cursor.execute("SAVEPOINT queued_write")
        try:
            self.result = self.operation(transaction, *self.args)
        except BaseException as error:  # noqa: BLE001  the caller raises it
            self.error = error
        if self.error or self.is_abandoned:  # the caller has left while it ran
            self.result = None
            if cursor.connection.in_transaction:
                cursor.execute("ROLLBACK TO queued_write" if savepoint else "ROLLBACK")
        if savepoint and cursor.connection.in_transaction:
            cursor.execute("RELEASE queued_write")

    def undo_in(self, transaction: Transaction) -> None:
        """Undo the operation, if it has succeeded."""
        if self.undo and self.result is not None and self.error is None:
            self.undo(transaction, self.result)


def finish_writes(writes: list[PendingWrite], error: BaseException | None = None) -> None:
    """Wake the callers. They must not wait forever, even if there is no memory at the moment.

    `error`: the transaction has failed. This error replaces the errors of the writes, which could come from undone
    changes.
    """
    while True:
        try:
            for write in writes:
                if error is not None:
                    write.error = error
                try:
                    write.notify()
                except RuntimeError:  # the caller's event loop is closed, or the caller is already awake
                    continue
            return
        except MemoryError:
            time.sleep(0.01)


class SQLiteTransaction(Transaction):
    """A transaction on a connection that qstore opened.

    It runs the statements on a cursor of the driver, which takes a fraction of SQLAlchemy's time.
    """

    __slots__ = ("_cursor", "_sql")

    def __init__(self, cursor: sqlite3.Cursor, context: StoreContext) -> None:
        self.context = context
        self.now = context.now
        self.cleanup = None
        self.last_group = None
        self._cursor = cursor
        self._sql = context.sql

    @override
    def for_joined_store(self, context: StoreContext, *, is_optional: bool = False) -> Transaction:
        return SQLiteTransaction(self._cursor, context)

    @override
    def row(self, statement: Statement, **binds: Any) -> Row | None:
        return self._cursor.execute(self._sql[statement], binds).fetchone()  # type: ignore[no-any-return]  # a row

    @override
    def rows(self, statement: Statement, **binds: Any) -> Sequence[Row]:
        return self._cursor.execute(self._sql[statement], binds).fetchall()

    @override
    def _run_with(self, statement: Statement, values: tuple[Any, ...]) -> Sequence[Row]:
        return self._cursor.execute(self._sql[statement], values).fetchall()

    @override
    def change(self, statement: Statement, **binds: Any) -> int:
        return self._cursor.execute(self._sql[statement], binds).rowcount

    @override
    def insert(self, statement: Statement, **binds: Any) -> int:
        return self._cursor.execute(self._sql[statement], binds).lastrowid  # type: ignore[return-value]  # an INSERT


def _new_thread_state() -> Any:
    class CurrentThread(threading.local):  # not at import: gevent can replace the base class later
        is_writing = False

    return CurrentThread()


class GroupCommit:
    """The writer queue and the connections of the stores on one file. Sessions use SQLAlchemy's pool."""

    def __init__(self, file: StoreFile) -> None:
        self.file = file
        self.lock = LockQueue(file.path, fair=file.fair)
        self._finalizer: finalize[..., GroupCommit] | None = None
        self.reset()

    def reset(self) -> None:
        """Start without connections, threads and queued writes. A forked child leaves those of its parent alone."""
        self.idle: deque[sqlite3.Cursor] = deque()
        self.max_idle = MAX_IDLE
        if self._finalizer is not None:
            self._finalizer.detach()
        self._finalizer = finalize(self, _close_all, self.idle)
        self._finalizer.atexit = False
        # `put` is safe in signal handlers and `__del__`.
        self._queue: queue.SimpleQueue[PendingWrite] = queue.SimpleQueue()
        self._is_sharing = False  # whether several callers write at the same time
        self._background = threading.Lock()  # held by the background thread
        self._current_thread = _new_thread_state()

    def close(self) -> None:
        """Close the idle connections. Those in use are closed when they are released."""
        self.max_idle = 0
        _close_all(self.idle)
        self.lock.close()

    def acquire(self) -> sqlite3.Cursor:
        """Take a connection, and return its only cursor. No other thread uses the connection until `release`."""
        try:
            return self.idle.pop()
        except IndexError:
            self.max_idle = MAX_IDLE
            return self.file.connect(timeout=0).cursor()  # type: ignore[no-any-return]  # turso has its own class

    def release(self, cursor: sqlite3.Cursor) -> None:
        """Return a connection from `acquire`. It must be in no transaction, and its statements must be finished."""
        if len(self.idle) < self.max_idle:
            self.idle.append(cursor)
        else:
            cursor.connection.close()

    def write(self, write: PendingWrite) -> None:
        """Run a write in this thread, or let the background thread run it together with others."""
        if self._current_thread.is_writing:
            raise nested_write_error(self.file.path)
        if self._is_sharing or not self._write_now(write):
            done = threading.Lock()
            done.acquire()
            self.enqueue(write, done.release)
            while not done.acquire(True, START_INTERVAL):  # by position: Python then needs half the time
                self._start_again()

    def write_if_free(self, write: PendingWrite) -> None:
        """Run a write in this thread, if the write lock is free."""
        if not self._current_thread.is_writing:
            self._write_now(write)

    async def write_async(self, write: PendingWrite) -> None:
        """Let the background thread run a write, and await it."""
        loop = asyncio.get_running_loop()
        done = loop.create_future()
        self.enqueue(write, partial(loop.call_soon_threadsafe, _resolve, done))
        timer = loop.call_later(START_INTERVAL, self._start_while_waiting, loop, done)
        try:
            await done
        finally:
            timer.cancel()

    def enqueue(self, write: PendingWrite, notify: Callable[[], object] = lambda: None) -> None:
        """Queue a write for the background thread."""
        write.notify = notify
        write.deadline = time.monotonic() + self.file.busy_timeout
        self._is_sharing = True
        self._queue.put(write)
        if not self._background.locked():
            self._start()

    def abandon(self, write: PendingWrite) -> None:
        """Skip a write whose result cannot reach its caller, or undo it if it has run."""
        write.is_abandoned = True
        may_have_run = write.result is not None or write.deadline > 0  # a write with a deadline was queued
        if write.undo is not None and write.error is None and may_have_run:
            self.enqueue(PendingWrite(write.context, write.undo_in, (), None))

    def _write_now(self, write: PendingWrite) -> bool:
        """Run a write in this thread. Returns False if the write lock is not free."""
        cursor = self.acquire()
        try:
            self._current_thread.is_writing = True
            self.file.check(cursor.connection)
            if has_begun := self.lock.try_begin(cursor.execute):
                write.result = write.operation(SQLiteTransaction(cursor, write.context), *write.args)
                cursor.execute("COMMIT")
                if self.file.watcher.has_calls:
                    self.file.watcher.wake()
            return has_begun
        except BaseException:
            cursor.connection.rollback()
            # An unfinished statement would keep its snapshot. Replace the cursor before closing it: otherwise, another
            # exception could put a closed cursor into the pool.
            failed = cursor
            cursor = failed.connection.cursor()
            failed.close()
            raise
        finally:
            self._current_thread.is_writing = False
            self.release(cursor)

    def _start(self) -> None:
        """Start the background thread if writes wait for it. Of several threads, all but one end at once."""
        if not self._queue.empty() and not self._background.locked():
            _thread.start_new_thread(self._write_queued, ())

    def _start_again(self) -> None:
        """Retry `_start` for a caller that has waited for long. Without free memory, a new thread ends at once."""
        with suppress(MemoryError, RuntimeError):
            self._start()

    def _start_while_waiting(self, loop: asyncio.AbstractEventLoop, done: asyncio.Future[None]) -> None:
        if not done.done():
            loop.call_later(START_INTERVAL, self._start_while_waiting, loop, done)
            self._start_again()

    def _write_queued(self) -> None:
        """Run the queued writes in the background thread, which ends when the queue has been empty for a while."""
        waiting: deque[PendingWrite] = deque()
        while not self._queue.empty() and self._background.acquire(blocking=False):
            try:
                self._current_thread.is_writing = True
                while True:
                    try:
                        if not waiting:
                            waiting.append(self._queue.get(timeout=THREAD_IDLE_SECONDS))
                        self._write_batch(waiting)
                    except MemoryError:  # the writes stay in `waiting`
                        time.sleep(0.01)
            except queue.Empty:
                self._is_sharing = False
            finally:
                self._background.release()

    def _write_batch(self, waiting: deque[PendingWrite]) -> None:
        """Run a write, and all writes that are queued by then, in one transaction. If one fails, repeat the others."""
        count = 0
        savepoints = False
        while waiting:
            finished: list[PendingWrite] = []
            try:
                self._commit(waiting, finished, savepoints=savepoints)
            except BaseException as error:  # noqa: BLE001  the callers raise it
                if not finished:
                    finished.append(waiting[0])  # before it is removed: without memory, this fails
                    waiting.popleft()
                finish_writes(finished, error)
            else:
                try:
                    count += len(finished)
                    self._is_sharing = count > 1 or not self._queue.empty()
                finally:  # also after a MemoryError
                    finish_writes(finished)  # last: a woken thread would wait for the GIL if this one went on
            savepoints = True

    def _commit(self, waiting: deque[PendingWrite], finished: list[PendingWrite], *, savepoints: bool) -> None:
        cursor = self.acquire()
        kind: object = None
        try:
            self.file.check(cursor.connection)
            self.lock.begin(cursor.execute, timeout=waiting[0].deadline - time.monotonic())
            while waiting:
                finished.append(waiting[0])
                write = waiting.popleft()
                # Writes of the same kind share the object: it remembers the group that a publish has added.
                if savepoints or kind != (kind := (write.operation, write.context)):
                    transaction = SQLiteTransaction(cursor, write.context)
                write.run(transaction, cursor, savepoint=savepoints)
                if not cursor.connection.in_transaction:  # everything was undone, so the others run again
                    # Without savepoints, this write does too: its error can come from what was undone.
                    has_failed = write.error is not None and (savepoints or len(finished) == 1)
                    waiting.extendleft(reversed(finished[:-1] if has_failed else finished))
                    finished[:] = [write] if has_failed else []
                    return
                if not waiting and len(finished) < MAX_BATCH and not self._queue.empty():
                    waiting.append(self._queue.get_nowait())
            cursor.execute("COMMIT")
            if self.file.watcher.has_calls:
                self.file.watcher.wake()
        finally:
            cursor.connection.rollback()
            self.release(cursor)


def _resolve(done: asyncio.Future[None]) -> None:
    if not done.done():
        done.set_result(None)


def _close_all(idle: deque[sqlite3.Cursor]) -> None:
    with suppress(IndexError):
        while True:
            idle.pop().connection.close()
