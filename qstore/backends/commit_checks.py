"""Finds out, just before a commit, whether the transaction has written, and which settings end with it."""

from functools import lru_cache
from typing import NamedTuple

from sqlalchemy import Executable, column, text

from qstore.backends.database.error_kinds import noting_store_errors
from qstore.backends.timeouts import READ_SETTINGS, TransactionSettings
from qstore.backends.tracking import TransactionWrites


class Examined(NamedTuple):
    """The state of an open transaction. Only one on PostgreSQL has `settings`."""

    has_written: bool
    settings: TransactionSettings | None


def examine(writes: TransactionWrites) -> Examined:
    """Return the state of the transaction that `writes` tracks. This takes one statement on PostgreSQL, or none."""
    connection = writes.connection
    if connection.dialect.name != "postgresql":
        return Examined(writes.exist(), None)
    with noting_store_errors(connection.engine):
        *settings, has_written = connection.execute(_query(writes.condition)).one()
    return Examined(has_written, TransactionSettings.of(*settings))


@lru_cache(maxsize=16)
def _query(condition: str) -> Executable:
    """Name the columns, because SQLAlchemy otherwise describes the result again for each execution."""
    names = ("role", "search_path", "lock_timeout", "statement_timeout", "has_written")
    return text(f"{READ_SETTINGS}, {condition}").columns(*map(column, names))
