"""Different ways to cancel an awaited call, and checks for the time after the cancellation."""

import asyncio
import os
import sqlite3
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, cast

import anyio
from sqlalchemy import NullPool, event
from sqlalchemy.ext.asyncio import AsyncEngine

from qstore.backends.database import cancellation
from qstore.backends.sqlite.group_commit import GroupCommit
from tests.support.write_lock import is_free

GUARD = 20.0
"""The seconds after which a call counts as hanging."""

CANCELLED: Any = object()
"""The result of a cancelled call."""

Work = Callable[[], Awaitable[Any]]


async def by_task(work: Work, delay: float) -> Any:
    """Call `task.cancel()`."""
    task = asyncio.ensure_future(_awaited(work))
    await asyncio.sleep(delay)
    task.cancel()
    return await _outcome(task)


async def by_task_twice(work: Work, delay: float) -> Any:
    """Cancel the task a second time while it ends."""
    task = asyncio.ensure_future(_awaited(work))
    await asyncio.sleep(delay)
    task.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
        task.cancel()
    return await _outcome(task)


async def by_wait_for(work: Work, delay: float) -> Any:
    try:
        return await asyncio.wait_for(work(), delay)
    except TimeoutError:
        return CANCELLED


async def by_timeout(work: Work, delay: float) -> Any:
    try:
        async with asyncio.timeout(delay):
            return await work()
    except TimeoutError:
        return CANCELLED


async def by_move_on(work: Work, delay: float) -> Any:
    """An anyio scope cancels the task again at every await."""
    with anyio.move_on_after(delay):
        return await work()
    return CANCELLED


async def by_task_group(work: Work, delay: float) -> Any:
    """Cancel the scope of an anyio task group from another task."""
    outcomes = [CANCELLED]

    async def within() -> None:
        outcomes.append(await work())

    async with anyio.create_task_group() as group:
        group.start_soon(within)
        await asyncio.sleep(delay)
        group.cancel_scope.cancel()
    return outcomes[-1]


async def without_cancelling(work: Work, _delay: float) -> Any:
    """Do not cancel the call."""
    return await work()


WAYS = (by_task, by_task_twice, by_wait_for, by_timeout, by_move_on, by_task_group)


async def _awaited(work: Work) -> Any:
    return await work()


async def _outcome(task: asyncio.Future[Any]) -> Any:
    try:
        return await task
    except asyncio.CancelledError:
        return CANCELLED


async def wait_until(condition: Callable[[], bool], what: str) -> None:
    """Wait until a condition is true. A thread may need some time to notice a cancellation."""
    deadline = time.monotonic() + GUARD
    while not condition():
        assert time.monotonic() < deadline, f"condition not reached: {what}"
        await asyncio.sleep(0.001)


def in_use(engine: AsyncEngine | GroupCommit) -> int:
    """Return the number of connections that are in use."""
    if isinstance(engine, GroupCommit):
        return len([each for each in engine.file._connections if each.is_open]) - len(engine.idle)
    # default for SQLite files until SQLAlchemy 2.0.38; it does not count connections
    if isinstance(engine.pool, NullPool):
        path = os.path.realpath(str(engine.url.database))
        return open_files(Path(path).parent).count(path)
    return int(cast(Any, engine.sync_engine.pool).checkedout())


async def settled(engine: AsyncEngine | GroupCommit) -> None:
    """Wait for the writes that a cancelled call does not await: its own, or the one that gives its lease back."""
    if isinstance(engine, GroupCommit):
        await wait_until(lambda: engine._queue.empty() and not engine._is_sharing, "the writer queue is empty")
    else:
        await wait_until(
            lambda: not any(isinstance(task, cancellation._Uncancellable) for task in asyncio.all_tasks()),
            "the leases of cancelled calls are given back",
        )


async def intact(engine: AsyncEngine | GroupCommit, path: Path, *, out: int = 0) -> None:
    """Check that the write lock is free, and that only `out` connections are in use."""
    await wait_until(lambda: in_use(engine) == out, f"{out} connections in use, and not {in_use(engine)}")
    await wait_until(lambda: is_free(path), "the write lock is free")


def threads() -> int:
    """Return the number of threads that run operations or an async driver."""
    return sum(thread.name == "qstore" or "_connection_worker" in thread.name for thread in threading.enumerate())


def open_files(directory: Path) -> list[str]:
    """Return the files in a directory that this process has open."""
    found = []
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            found.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    return [path for path in found if path.startswith(str(directory))]


@contextmanager
def lock_held(path: Path) -> Iterator[sqlite3.Connection]:
    """Hold the write lock in another connection."""
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        yield other
        if other.in_transaction:
            other.execute("ROLLBACK")


class Tracing:
    """Calls a function before each statement that SQLite runs, in the thread that runs it."""

    def __init__(self, *, busy_timeout: float | None = None) -> None:
        self.seen: list[str] = []
        self.on_statement: Callable[[str], object] = lambda _: None
        self._busy_timeout = busy_timeout

    def attach(self, engine: AsyncEngine | GroupCommit) -> None:
        """Trace all connections that the engine opens from now on."""
        if isinstance(engine, AsyncEngine):
            event.listen(engine.sync_engine.pool, "connect", self._connected)
            return
        engine.close()
        connect = engine.file.connect

        def traced(**arguments: Any) -> Any:
            connection = connect(**arguments)
            connection.set_trace_callback(self._statement)
            return connection

        setattr(engine.file, "connect", traced)  # noqa: B010  mypy refuses to assign to a method

    def _connected(self, connection: Any, _record: object) -> None:
        if self._busy_timeout is not None:
            connection.cursor().execute(f"PRAGMA busy_timeout = {int(self._busy_timeout * 1000)}")
        if hasattr(connection, "run_async"):
            connection.run_async(lambda driver: driver.set_trace_callback(self._statement))
        else:
            connection.set_trace_callback(self._statement)

    def _statement(self, sql: str) -> None:
        self.seen.append(sql)
        self.on_statement(sql)


class CancelAt:
    """Cancels a task before SQLite runs its n-th statement.

    The statement runs after the task has received the cancellation.
    """

    def __init__(self, tracing: Tracing, task: asyncio.Task[Any], n: int) -> None:
        self.at: str | None = None
        self._left = n
        self._task = task
        self._loop = asyncio.get_running_loop()
        self._cancelled = threading.Event()
        tracing.on_statement = self._statement

    def _statement(self, sql: str) -> None:
        self._left -= 1
        if self._left == 0:
            self.at = sql
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._cancel)
            self._cancelled.wait(GUARD)

    def _cancel(self) -> None:
        self._task.cancel()
        # In the second iteration of the event loop, the task has received the cancellation.
        self._loop.call_soon(self._loop.call_soon, self._cancelled.set)
