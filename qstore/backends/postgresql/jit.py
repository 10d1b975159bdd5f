"""Turns PostgreSQL's JIT compiler off for single queries.

The server compiles each query whose estimated cost is high. For a query with many expressions, such as a search of
calls, that takes far longer than running it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from sqlalchemy import Connection

from qstore.backends.postgresql.engine import commits_each_statement

_TURN_OFF = "SELECT current_setting('jit'), set_config('jit', 'off', true)"
_TURN_ON = "SELECT set_config('jit', 'on', true)"


def without_jit(connection: Connection) -> AbstractContextManager[None]:
    """Return a block whose queries the server does not compile. The block must only read, and must fetch its rows.

    The setting is local to a transaction, so it reaches no other client of PgBouncer.
    """
    if commits_each_statement(connection):
        return _in_own_transaction(connection)
    return _in_open_transaction(connection)


@contextmanager
def _in_own_transaction(connection: Connection) -> Iterator[None]:
    try:
        connection.exec_driver_sql("BEGIN")
        connection.exec_driver_sql(_TURN_OFF)
        yield
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql("ROLLBACK")


@contextmanager
def _in_open_transaction(connection: Connection) -> Iterator[None]:
    earlier = connection.exec_driver_sql(_TURN_OFF).scalar()
    yield  # after an error of the server, the rollback restores the setting
    if earlier == "on":
        connection.exec_driver_sql(_TURN_ON)
