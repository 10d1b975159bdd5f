"""Finds out the isolation level of transactions on PostgreSQL."""

from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, Engine

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import Statement

_IS_SNAPSHOT_ISOLATED = Statement(
    "SELECT current_setting('transaction_isolation') IN ('repeatable read', 'serializable')"
)

_IS_SERIALIZABLE_BY_DEFAULT = Statement("SELECT current_setting('default_transaction_isolation') = 'serializable'")

_serializable_by_default: WeakKeyDictionary[Dialect, bool] = WeakKeyDictionary()


def is_serializable_by_default(tx: Transaction, dialect: Dialect) -> bool:
    """Whether a statement that commits by itself is SERIALIZABLE, by a setting of the database, role or connection."""
    level = getattr(dialect, "default_isolation_level", None)  # another pool can still be making the first connection
    if level not in ("SERIALIZABLE", None):
        return False
    if dialect not in _serializable_by_default:  # SQLAlchemy reports the same if only the engine has this level
        _serializable_by_default[dialect] = bool(tx.rows(_IS_SERIALIZABLE_BY_DEFAULT)[0][0])
    return _serializable_by_default[dialect]


def is_snapshot_isolated(tx: Transaction) -> bool:
    """Whether this is a caller's transaction with snapshot isolation (REPEATABLE READ or SERIALIZABLE)."""
    return not tx.is_own and bool(tx.rows(_IS_SNAPSHOT_ISOLATED)[0][0])


def has_snapshot(bind: Engine | Connection) -> bool:
    """Whether transactions on PostgreSQL have snapshot isolation, as far as SQLAlchemy knows."""
    default = getattr(bind.dialect, "default_isolation_level", None)  # it is known after the first connection
    level = bind.get_execution_options().get("isolation_level") or default
    return str(level).upper().replace("_", " ") in ("REPEATABLE READ", "SERIALIZABLE")
