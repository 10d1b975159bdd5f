"""Lets a statement of qstore wait for a lock in a transaction that has a `lock_timeout` or a `statement_timeout`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Connection, text

from qstore.backends import identity

TIMEOUTS = "current_setting('lock_timeout'), current_setting('statement_timeout')"

SET_LOCAL = text("SELECT set_config('lock_timeout', :lock, true), set_config('statement_timeout', :statement, true)")


def identity_and_timeouts(connection: Connection) -> tuple[identity.Identity, bool]:
    """Read a connection's identity, and whether PostgreSQL would end a long wait for a lock, in one round trip."""
    role, search_path, *timeouts = connection.exec_driver_sql(f"{identity.READ}, {TIMEOUTS}").one()
    return identity.Identity(role, search_path), any(each != "0" for each in timeouts)


@contextmanager
def without_timeouts(connection: Connection) -> Iterator[None]:
    """Turn both timeouts off for a block. After an error, the caller has to roll back."""
    lock, statement = connection.exec_driver_sql(f"SELECT {TIMEOUTS}").one()
    connection.execute(SET_LOCAL, {"lock": "0", "statement": "0"})
    yield
    connection.execute(SET_LOCAL, {"lock": lock, "statement": statement})
