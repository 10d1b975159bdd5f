"""Counts the work of a database without a timer."""

from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection

_READ_IN_TRANSACTION = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
     WHERE relnamespace = CAST('public' AS regnamespace)"""


def handler_reads(connection: Connection) -> int:
    """Return how many rows a session on MySQL has read, or has rejected in an index, in any table."""
    status = "SHOW SESSION STATUS WHERE variable_name REGEXP '^Handler_(read|icp_attempts)'"
    return sum(int(value) for _, value in connection.exec_driver_sql(status))


def work_of(connection: Connection, action: Callable[[], object]) -> int:
    """Count the instructions of an action on SQLite, and on a server the rows and index entries that it reads.

    The action must stay in the transaction of the connection.
    """
    if connection.dialect.name == "sqlite":
        steps = []
        driver: Any = connection.connection.driver_connection
        driver.set_progress_handler(lambda: steps.append(1), 1)
        action()
        driver.set_progress_handler(None, 1)
        return len(steps)
    before = _reads_so_far(connection)
    action()
    return _reads_so_far(connection) - before


def _reads_so_far(connection: Connection) -> int:
    if connection.dialect.name == "postgresql":
        return int(connection.exec_driver_sql(_READ_IN_TRANSACTION).scalar_one())
    return handler_reads(connection)
