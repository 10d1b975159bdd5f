"""Lets a statement of qstore wait for a lock in a transaction that has a `lock_timeout` or a `statement_timeout`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from sqlalchemy import Connection, text

from qstore.backends import identity

TIMEOUTS = "current_setting('lock_timeout'), current_setting('statement_timeout')"

SET_LOCAL = text("SELECT set_config('lock_timeout', :lock, true), set_config('statement_timeout', :statement, true)")

READ_SETTINGS = f"{identity.READ}, {TIMEOUTS}"


class TransactionSettings(NamedTuple):
    """The role and `search_path` of a transaction, and whether PostgreSQL would end its long wait for a lock."""

    identity: identity.Identity
    has_timeouts: bool

    @classmethod
    def of(cls, role: str, search_path: str, *timeouts: str) -> TransactionSettings:
        """Return the settings in the columns of `READ_SETTINGS`."""
        return cls(identity.Identity(role, search_path), any(timeout != "0" for timeout in timeouts))


def settings_of(connection: Connection) -> TransactionSettings:
    """Read the settings of a connection's transaction, in one round trip."""
    return TransactionSettings.of(*connection.exec_driver_sql(READ_SETTINGS).one())


@contextmanager
def without_timeouts(connection: Connection) -> Iterator[None]:
    """Turn both timeouts off for a block. After an error, the caller has to roll back."""
    lock, statement = connection.exec_driver_sql(f"SELECT {TIMEOUTS}").one()
    connection.execute(SET_LOCAL, {"lock": "0", "statement": "0"})
    yield
    connection.execute(SET_LOCAL, {"lock": lock, "statement": statement})
