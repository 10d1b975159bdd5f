"""Lets qstore's threads use an async engine that can connect only in the application's event loop.

The threads of the dashboard and of the watchers have event loops of their own. But an `async_creator`, such as the
connector of Google Cloud SQL, can refuse those loops. The calls of the driver then run in the application's loop. All
other work stays in the thread, so that it does not delay the application.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from inspect import ismethod
from typing import Any

from sqlalchemy import Connection, Engine, NullPool, PoolProxiedConnection, event

from qstore.backends.database.cancellation import finish_if_cancelled
from qstore.backends.database.error_kinds import ERRORS, sqlstate
from qstore.backends.database.side_pools import with_pool
from qstore.compat.sqlalchemy.greenlets import greenlet_spawn
from qstore.errors import QstoreError


class ApplicationLoop:
    """The event loop in which the application uses an engine, and whether the engine needs this loop to connect."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_needed: bool | None = None

    def note_running(self) -> None:
        """Take the running event loop, if there is one, for the application's."""
        self._loop = _running_loop() or self._loop

    def would_deadlock(self) -> bool:
        """Whether a caller that waits for a thread would block the event loop that runs the thread's statements."""
        return bool(self._is_needed) and _running_loop() is self._loop

    @contextmanager
    def using(self, engine: Engine) -> Iterator[Engine]:
        """Make an engine with a new pool usable in this thread, and dispose of the engine afterwards."""
        loop = self._loop if engine.dialect.is_async else None
        if loop is not None and self._is_needed is None:
            self._is_needed = _refuses_this_loop(engine)
        if loop is None or not self._is_needed:
            try:
                yield engine
            finally:
                engine.dispose()
            return
        bridge = _Bridge(engine, loop)
        try:
            pool = NullPool(bridge.connect, dialect=engine.dialect, reset_on_return=None)
            event.listen(pool, "invalidate", lambda connection, *_: connection.terminate())
            yield with_pool(engine, pool)
        finally:
            bridge.close()


def call_driver[R](connection: Connection, function: Callable[[], R]) -> R:
    """Call a function that uses the driver's own connection, in the event loop to which that connection belongs."""
    proxy: object = connection.connection.dbapi_connection
    return proxy.bridge.call(function) if isinstance(proxy, _Proxy) else function()


def closing_lock(connection: Connection) -> AbstractContextManager[object]:
    """Return a lock that keeps the end of the application's loop from closing a connection.

    It is for a thread that uses the driver directly. The holder must not wait for the application's loop.
    """
    proxy: object = connection.connection.dbapi_connection
    return proxy.bridge.closing_lock if isinstance(proxy, _Proxy) else nullcontext()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    with suppress(RuntimeError):
        return asyncio.get_running_loop()
    return None


def _refuses_this_loop(engine: Engine) -> bool | None:
    """Whether connecting fails in the application's code. None if the database or the network has failed."""
    try:
        engine.raw_connection().close()
    except (OSError, QstoreError, engine.dialect.loaded_dbapi.Error, *ERRORS):
        return None
    except Exception as error:  # noqa: BLE001  if the event loop is not the cause, the next attempt raises it again
        return True if sqlstate(error) is None else None
    return False


class _Bridge:
    """An asyncio task in the application's loop that owns an engine's connections, and runs the calls of one thread.

    If the loop ends first, `asyncio.run` cancels the task, which then closes the connections.
    """

    def __init__(self, engine: Engine, loop: asyncio.AbstractEventLoop) -> None:
        if not loop.is_running():
            raise _LoopEnded
        self._engine = engine
        self._loop = loop
        self.closing_lock = threading.Lock()
        self._open: set[PoolProxiedConnection] = set()
        self._calls: asyncio.Queue[tuple[Callable[[], Any], Future[Any]] | None] = asyncio.Queue()
        self._task = asyncio.run_coroutine_threadsafe(self._serve(), loop)

    def call[R](self, function: Callable[[], R]) -> R:
        """Call a function in a greenlet of the application's loop, and wait for its result."""
        result: Future[R] = Future()
        self._send((function, result), result)
        if not result.done():
            raise _LoopEnded
        return result.result()

    def connect(self) -> Any:
        """Check out a connection, and return a DBAPI connection for the calling thread."""
        return self.call(self._connect)

    def release(self, pooled: PoolProxiedConnection, end: Callable[[], object]) -> None:
        """Close or invalidate a connection with `end`, unless the connection is already released."""

        def release() -> None:
            if pooled in self._open:
                self._open.remove(pooled)
                end()

        with suppress(_LoopEnded):
            self.call(release)

    def close(self) -> None:
        """End the task, and wait until the connections are closed."""
        self._send(None, self._task)

    def _send(self, call: tuple[Callable[[], Any], Future[Any]] | None, result: Future[Any]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._calls.put_nowait, call)
        while not (result.done() or self._task.done() or self._loop.is_closed()):
            wait([result, self._task], timeout=0.1, return_when=FIRST_COMPLETED)

    async def _serve(self) -> None:
        try:
            while call := await self._calls.get():
                function, result = call
                try:
                    result.set_result(await greenlet_spawn(function))
                except Exception as error:  # noqa: BLE001  the calling thread raises it
                    result.set_exception(error)
        finally:
            await finish_if_cancelled(greenlet_spawn(self._dispose))

    def _connect(self) -> _ConnectionProxy:
        pooled = self._engine.raw_connection()
        self._open.add(pooled)
        return _ConnectionProxy(self, pooled)

    def _dispose(self) -> None:
        with self.closing_lock:
            while self._open:
                self._open.pop().invalidate()
        self._engine.dispose()


class _LoopEnded(ConnectionError):
    def __init__(self) -> None:
        super().__init__("the engine can connect only in the application's event loop, which has ended")


class _Proxy:
    """An object of the DBAPI whose methods and setters run in the application's loop."""

    bridge: _Bridge

    def __init__(self, bridge: _Bridge, target: object, **own: object) -> None:
        vars(self).update(own, bridge=bridge, _target=target)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        return (lambda *args, **named: self.bridge.call(partial(found, *args, **named))) if ismethod(found) else found

    def __setattr__(self, name: str, value: object) -> None:
        self.bridge.call(partial(setattr, self._target, name, value))


class _ConnectionProxy(_Proxy):
    def __init__(self, bridge: _Bridge, pooled: PoolProxiedConnection) -> None:
        close, terminate = (partial(bridge.release, pooled, end) for end in (pooled.close, pooled.invalidate))
        super().__init__(bridge, pooled.dbapi_connection, close=close, terminate=terminate)

    def cursor(self, *args: Any, **named: Any) -> _Proxy:
        cursor = self.bridge.call(partial(self._target.cursor, *args, **named))
        # Only a server-side cursor has arguments. Any other cursor has all its rows in memory after `execute`.
        direct = () if args or named else ("fetchone", "fetchmany", "fetchall", "close")
        return _Proxy(self.bridge, cursor, **{name: getattr(cursor, name) for name in direct})
