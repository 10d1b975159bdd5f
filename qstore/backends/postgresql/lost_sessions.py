"""Lets a worker find the connections that a server no longer has, as after a failover."""

from typing import Any

from sqlalchemy import Connection, Engine

from qstore.backends.postgresql.connecting import limit_connecting
from qstore.backends.postgresql.engine import check_driver

SESSIONS = "SELECT pg_backend_pid(), ARRAY(SELECT pid FROM pg_stat_activity)"


def prepare_for_worker(engine: Engine) -> None:
    """Check the driver of an engine, and limit the time for connecting."""
    check_driver(engine.dialect)
    limit_connecting(engine)


def sessions_on_server(connection: Connection) -> tuple[int, list[int]]:
    """Return the process id of a connection's session, and those of all sessions."""
    own, sessions = connection.exec_driver_sql(SESSIONS).one()
    return own, sessions


def session_of(driver: Any) -> int | None:
    """Return the process id of a connection's session on the server. None if the connection is closed."""
    if hasattr(driver, "get_server_pid"):  # asyncpg
        return None if driver.is_closed() else int(driver.get_server_pid())
    return None if driver.closed else int(driver.info.backend_pid)
