"""Makes the pools that qstore keeps beside an application's pool, so that it never waits for a busy application."""

from __future__ import annotations

from sqlalchemy import Engine, Pool

from qstore.backends.database.application_loop import with_pool
from qstore.backends.database.fork import Sockets
from qstore.backends.database.sockets import mysql_socket

_QUIT_WHEN_COLLECTED = ("mariadbconnector", "mysqldb")
"""The drivers with which a forked child ends its parent's sessions, when it frees their connections."""


def new_pool(engine: Engine) -> Pool:
    """Return an empty pool with the settings and the listeners of an engine's pool."""
    pool = engine.pool.recreate()
    if engine.driver in _QUIT_WHEN_COLLECTED:
        Sockets(pool, mysql_socket).close_in_each_child()
    return pool


def with_new_pool(engine: Engine) -> Engine:
    """Return an engine with the same settings and a pool of its own. It connects when it is first used."""
    return with_pool(engine, new_pool(engine))
