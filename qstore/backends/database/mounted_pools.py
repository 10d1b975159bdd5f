"""The pool that repositories, tasks and views on an application's engine share, beside the engine's own pool.

A request keeps a connection of the engine for its session. If its operations needed a second one from the same pool,
a burst of requests would wait for each other until the pool times out.

The pool belongs to the engine's pool, and ends with it. So whatever the application does for a fork or for another
event loop, such as `engine.dispose(close=False)`, applies to both pools.

The same holds one level down. While a send keeps a connection of this pool for its session, the application's listeners
and middleware run. Their operations get a further pool, which exists only if they need it.
"""

import os
import time
from collections.abc import Callable
from contextvars import ContextVar
from weakref import WeakSet

from sqlalchemy import Dialect, Engine, Pool, QueuePool

from qstore.backends.database.error_kinds import has_failed_to_connect
from qstore.backends.database.errors import opened_path
from qstore.backends.database.side_pools import SideEngine, SidePool, with_pool

LONGEST_REFUSAL = 2.0
"""Seconds within which a server refuses a connection. A later error is a timeout, so open connections can hang too."""

opened_by_qstore: WeakSet[Dialect] = WeakSet()
"""The dialects of the engines that qstore has created for a server. Their repositories use the engine's pool."""

_POOLS = "_qstore_mounted_pools"
"""The attribute of an application's pool with its `_MountedPools`."""

_ENGINE = "_qstore_on_mounted_pool"


class Nesting:
    """Lets the operations inside a block use another pool than the session that is open around them."""

    depth = 0
    """The number of such sessions."""

    def __enter__(self) -> int:
        """Return the depth of the pool for the session itself."""
        outer_depth = _nesting.get().depth
        self.depth = outer_depth + 1
        self._token = _nesting.set(self)
        return outer_depth

    def __exit__(self, *_: object) -> None:
        self.depth = 0  # a thread or an asyncio task that was started in the block has a copy of the context
        _nesting.reset(self._token)


_NOT_NESTED = Nesting()
_nesting = ContextVar("qstore_nesting", default=_NOT_NESTED)


class _MountedPools:
    """The pools of each process beside one pool of the application. A forked child leaves its parent's pools alone."""

    def __init__(self, application_pool: Pool) -> None:
        self.of_processes: dict[int, dict[int, SidePool]] = {}
        """For each process id, the pool of each depth of `Nesting`."""
        self._dispose_application_pool = application_pool.dispose

    def dispose(self) -> None:
        """Close the idle connections of all pools. This replaces the method of the application's pool.

        A listener of `engine_disposed` would slow down each statement of the engine, and cannot see `close=False`.
        """
        try:
            self._dispose_application_pool()
        finally:
            for mounted in list(self.of_processes.pop(os.getpid(), {}).values()):
                mounted.dispose()


def on_mounted_pool(engine: Engine, new_pool: Callable[[Engine], SidePool], depth: int | None = None) -> Engine:
    """Return the engine whose pool has the connections for the repositories of an engine. This does not connect.

    `depth`: that of a `Nesting`. By default, that of the innermost one.
    """
    if depth is None:
        depth = _nesting.get().depth
    pools: _MountedPools | None = getattr(engine.pool, _POOLS, None)
    side: SideEngine | None = getattr(engine, _ENGINE, None)
    mounted = pools.of_processes.get(os.getpid(), {}).get(depth) if pools else None
    if side and side.application is engine and side.side_pool is mounted:
        return side  # the usual case, without the calls below
    if mounted is None or isinstance(engine, SideEngine):
        if not _needs_second_pool(engine):
            return engine
        pool = engine.pool
        pools = vars(pool).setdefault(_POOLS, _MountedPools(pool))
        vars(pool)["dispose"] = pools.dispose
        mounted = pools.of_processes.setdefault(os.getpid(), {}).setdefault(depth, new_pool(engine))
    return mounted.remembered_engine_like(engine, f"{_ENGINE}_{depth}" if depth else _ENGINE)


def on_own_pool(engine: Engine) -> Engine:
    """Return an engine for which `on_mounted_pool` chooses the application's own pool."""
    return with_pool(engine, engine.pool) if _needs_second_pool(engine) else engine


def after_refusal(engine: Engine, error: Exception, started_at: float) -> Engine | None:
    """If the server has refused a new connection, as at its limit, return an engine whose pool has an idle one.

    Nothing may wait for the application's pool, because the caller can hold its only connection.
    """
    is_refused = has_failed_to_connect(error) and time.monotonic() - started_at < LONGEST_REFUSAL
    if not is_refused:
        return None
    for mounted in _mounted_pools(engine):
        if _has_idle_connection(mounted.pool):
            return mounted.engine_like(engine)
    if not _has_idle_connection(engine.pool):
        return None
    return engine if isinstance(engine, SideEngine) else with_pool(engine, engine.pool)


def _mounted_pools(engine: Engine) -> list[SidePool]:
    pools: _MountedPools | None = vars(engine.pool).get(_POOLS)
    if pools is None or isinstance(engine, SideEngine):
        return []
    return list(pools.of_processes.get(os.getpid(), {}).values())


def _has_idle_connection(pool: Pool) -> bool:
    return isinstance(pool, QueuePool) and pool.checkedin() > 0


def _needs_second_pool(engine: Engine) -> bool:
    """Whether the application's sessions can use up the engine's pool, and other connections have the same database."""
    if isinstance(engine, SideEngine) or engine.dialect in opened_by_qstore or not isinstance(engine.pool, QueuePool):
        return False
    if engine.name != "sqlite":
        return True
    is_in_memory = ":memory:" in (engine.url.database or ":memory:") or engine.url.query.get("mode") == "memory"
    return not is_in_memory and opened_path(engine) is None
