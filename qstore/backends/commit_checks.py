"""Finds out, just before a commit, whether the transaction has written, and which settings end with it."""

from typing import NamedTuple

from qstore.backends.database.error_kinds import noting_store_errors
from qstore.backends.timeouts import READ_SETTINGS, TransactionSettings
from qstore.backends.tracking import Writes


class Examined(NamedTuple):
    """The state of an open transaction. Only one on PostgreSQL has `settings`."""

    has_written: bool
    settings: TransactionSettings | None


def examine(writes: Writes) -> Examined:
    """Return the state of the transaction that `writes` tracks. This takes one statement on PostgreSQL, or none."""
    connection = writes.connection
    if connection.dialect.name != "postgresql":
        return Examined(writes.exist(), None)
    with noting_store_errors(connection.engine):
        *settings, has_written = connection.exec_driver_sql(f"{READ_SETTINGS}, {writes.condition}").one()
    return Examined(has_written, TransactionSettings.of(*settings))
