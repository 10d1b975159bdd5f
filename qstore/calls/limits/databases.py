"""Finds the operations of limits for a database."""

from qstore.calls.limits.interface import LimitOperations
from qstore.calls.limits.mysql import MySQLLimits
from qstore.calls.limits.postgresql import PostgreSQLLimits
from qstore.calls.limits.sqlite import SQLiteLimits
from qstore.calls.stores import CallStores
from qstore.formats.naming import MYSQL

_OPERATIONS: dict[str, type[LimitOperations]] = {
    "sqlite": SQLiteLimits,
    "postgresql": PostgreSQLLimits,
    **dict.fromkeys(MYSQL, MySQLLimits),
}


def operations_of(stores: CallStores) -> LimitOperations:
    """Return the operations on the database of some stores, and in their transaction if they are bound to one."""
    return _OPERATIONS[stores.activity._database.dialect](stores)
