"""The private names of engines and pools."""

import time
from traceback import walk_tb

import sqlalchemy
from sqlalchemy import Engine, Pool, PoolProxiedConnection, QueuePool
from sqlalchemy.engine.base import OptionEngine


class EngineOnOtherPool(Engine):
    """The base class of an engine that has everything from an application's engine, except its pool."""

    __slots__ = ()

    @property
    def keeps_level(self) -> bool:
        """Whether the connections ignore each `isolation_level` in execution options. See `guard_level_changes`."""
        return False


def original_engine(engine: Engine) -> Engine:
    """Return the engine of which `execution_options` has made a copy, for example for each request of a tenant.

    A copy has no public way to its original.
    """
    return original_engine(engine._proxied) if isinstance(engine, OptionEngine) else engine


def skip_reset_on_return(pool: Pool) -> None:
    """Let a pool of qstore take connections back without a ROLLBACK. `Pool.recreate` takes no options."""
    pool._reset_on_return = sqlalchemy.pool.reset_none


def is_exhausted(pool: Pool) -> bool:
    """Whether a checkout would wait for another user of the pool. A pool has no public name for its limit."""
    return isinstance(pool, QueuePool) and pool.checkedin() == 0 and 0 <= pool._max_overflow <= pool.overflow()


def skip_rollback(connection: PoolProxiedConnection) -> None:
    """Let a connection in AUTOCOMMIT close without a ROLLBACK.

    `skip_autocommit_rollback` would also change the application's connections, which have the same dialect. The pool's
    proxy lasts only for one checkout.
    """
    vars(connection)["rollback"] = lambda: None


def replace_connections(engine: Engine) -> None:
    """Let the pool of an engine replace each of its present connections at the next checkout."""
    engine.pool._invalidate_time = time.time()


def is_from_parsing_server_version(error: TypeError) -> bool:
    """Whether SQLAlchemy got an error from a function of `re`, while it parsed the version of the server.

    The error has no code, so only the name of a private method in the traceback tells.
    """
    functions = [frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)]
    return functions[-2:-1] == ["_get_server_version_info"]
