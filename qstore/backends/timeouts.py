"""Lets a statement of qstore wait for a lock in a transaction that has a `lock_timeout` or a `statement_timeout`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Connection, text

READ = "SELECT current_setting('lock_timeout'), current_setting('statement_timeout')"

SET_LOCAL = text("SELECT set_config('lock_timeout', :lock, true), set_config('statement_timeout', :statement, true)")


def has_timeouts(connection: Connection) -> bool:
    """Whether PostgreSQL would end a long wait for a lock on this connection."""
    return any(each != "0" for each in connection.exec_driver_sql(READ).one())


@contextmanager
def without_timeouts(connection: Connection) -> Iterator[None]:
    """Turn both timeouts off for a block. After an error, the caller has to roll back."""
    lock, statement = connection.exec_driver_sql(READ).one()
    connection.execute(SET_LOCAL, {"lock": "0", "statement": "0"})
    yield
    connection.execute(SET_LOCAL, {"lock": lock, "statement": statement})
