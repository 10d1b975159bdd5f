"""A small pool beside an application's engine, for short writes that must not wait for the application's connections.

The locks of an engine share it for their renewals and releases, so the number of connections does not grow with them.
If the server refuses this pool a new connection, a write takes an idle connection of the repositories' pool, or of the
application's pool.
"""

import asyncio
import os
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any
from weakref import WeakSet

from sqlalchemy import Engine, Pool, QueuePool, event

from qstore.backends.backend import backend_of
from qstore.backends.database.cancellation import finish_if_cancelled
from qstore.backends.database.mounted_pools import after_refusal
from qstore.compat.sqlalchemy.greenlets import greenlet_spawn
from qstore.compat.sqlalchemy.pools import original_engine
from qstore.repository.base import AsyncRepository, Repository
from qstore.repository.connections import engine_behind, needs_dedicated_pool, on_engine

MOST_CONNECTIONS = 3

_Scope = tuple[Engine, int, asyncio.AbstractEventLoop | None]
"""The engine of a pool, and the process and the event loop in which its connections work."""

_POOLS = "_qstore_shared_pools"
"""The attribute of an engine with its pools. A pool refers to its engine, so a global would keep both alive."""


class _SharedPool:
    """The connections that the users of one engine share in one scope."""

    def __init__(self, engine: Engine, scope: _Scope, siblings: dict[_Scope, _SharedPool]) -> None:
        self._scope = scope
        self._siblings = siblings
        backend = backend_of(engine)
        self._side_pool = backend.new_dedicated_pool(engine)
        self._side_pool.options["qstore_opened"] = False  # an opened store keeps idle connections for itself
        self.users = WeakSet[object]()
        size = MOST_CONNECTIONS
        if isinstance(self.pool, QueuePool):
            size = min(self.pool.size() or size, size)
        self.turns: Any = asyncio.Semaphore(size) if engine.dialect.is_async else threading.Semaphore(size)
        """Limits the operations that run at a time. The pool itself has the size of the application's pool."""
        # An async connection must end before its event loop, and a forked child must not inherit an open SQLite file.
        self.stays_open = backend.can_disconnect and not engine.dialect.is_async
        """Whether the connections wait for the next user, until the engine is disposed of."""

    @property
    def pool(self) -> Pool:
        """The pool that has the connections."""
        return self._side_pool.pool

    def engine_like(self, engine: Engine) -> Engine:
        """Return an engine on this pool with the options of the application's engine, or of one of its copies."""
        return self._side_pool.remembered_engine_like(engine, "_qstore_on_shared_pool")

    def leave(self, user: object) -> bool:
        """Remove a user. Returns whether the connections have to be closed now."""
        self.users.discard(user)
        if self.users or self.stays_open:
            return False
        if self._siblings.get(self._scope) is self:
            self._siblings.pop(self._scope, None)
        return True


class _Turn:
    """One operation on a shared pool, which stays open until the operation ends."""

    def __init__(self, repository: Repository[Any] | AsyncRepository, shared: _SharedPool | None) -> None:
        engine = engine_behind(repository)
        self.shared = shared or _pool_of(engine)
        self.shared.users.add(self)
        self.repository = on_engine(repository, self.shared.engine_like(engine))


class PoolShare:
    """Runs the operations of a repository on the shared pool of its engine. A store that qstore opened has its own."""

    def __init__(self, repository: Repository[Any] | AsyncRepository) -> None:
        self._repository = repository
        self._needs_pool = needs_dedicated_pool(repository)
        self._kept_open: _SharedPool | None = None

    def begin(self) -> None:
        """Keep the pool open until the last turn. This does not connect."""
        if self._needs_pool:
            self._kept_open = _pool_of(engine_behind(self._repository))
            self._kept_open.users.add(self)

    def run[R](self, operation: Callable[[Any], R], *, is_last: bool = False) -> R:
        """Wait for a free connection, and call `operation` with the sync repository for one write."""
        if not self._needs_pool:
            return operation(self._repository)
        turn = self._begin_turn(is_last=is_last)
        try:
            with turn.shared.turns:
                started_at = time.monotonic()
                try:
                    return operation(turn.repository)
                except Exception as error:
                    on_idle_connection = self._after_refusal(error, started_at)
                    if on_idle_connection is None:
                        raise
                return operation(on_idle_connection)
        finally:
            must_close = turn.shared.leave(turn)
            if must_close:
                turn.shared.pool.dispose()

    async def run_async[R](self, operation: Callable[[Any], Awaitable[R]], *, is_last: bool = False) -> R:
        """As `run`, for an async repository."""
        if not self._needs_pool:
            return await operation(self._repository)
        turn = self._begin_turn(is_last=is_last)
        try:
            async with turn.shared.turns:
                started_at = time.monotonic()
                try:
                    return await operation(turn.repository)
                except Exception as error:
                    on_idle_connection = self._after_refusal(error, started_at)
                    if on_idle_connection is None:
                        raise
                return await operation(on_idle_connection)
        finally:
            must_close = turn.shared.leave(turn)
            if must_close:
                await finish_if_cancelled(greenlet_spawn(turn.shared.pool.dispose))

    def _after_refusal(self, error: Exception, started_at: float) -> Any:
        """Return the repository on a pool with an idle connection, or None. See `after_refusal`."""
        engine = after_refusal(engine_behind(self._repository), error, started_at)
        return None if engine is None else on_engine(self._repository, engine)

    def _begin_turn(self, *, is_last: bool) -> _Turn:
        turn = _Turn(self._repository, self._kept_open)
        if is_last:
            turn.shared.users.discard(self)
        return turn


def _pool_of(engine: Engine) -> _SharedPool:
    engine = original_engine(engine)
    pools: dict[_Scope, _SharedPool] | None = vars(engine).get(_POOLS)
    if pools is None:
        pools = vars(engine).setdefault(_POOLS, {})
        if not engine.dialect.is_async and backend_of(engine).can_disconnect:
            event.listen(engine, "engine_disposed", _close_with_engine)
    scope = engine, os.getpid(), asyncio.get_running_loop() if engine.dialect.is_async else None
    return pools.get(scope) or pools.setdefault(scope, _SharedPool(engine, scope, pools))


def _close_with_engine(engine: Engine) -> None:
    """Close the pool of this process now, or with its last user. A forked child leaves its parent's pool alone."""
    engine = original_engine(engine)
    shared = vars(engine).get(_POOLS, {}).get((engine, os.getpid(), None))
    if shared is None:
        return
    shared.stays_open = False
    must_close = shared.leave(engine)
    if must_close:
        shared.pool.dispose()
