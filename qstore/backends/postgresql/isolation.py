"""Finds out the isolation level of a caller's transaction on PostgreSQL."""

from __future__ import annotations

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import Statement

_IS_SNAPSHOT_ISOLATED = Statement(
    "SELECT current_setting('transaction_isolation') IN ('repeatable read', 'serializable')"
)


def is_snapshot_isolated(tx: Transaction) -> bool:
    """Whether this is a caller's transaction with snapshot isolation (REPEATABLE READ or SERIALIZABLE)."""
    return not tx.is_own and bool(tx.rows(_IS_SNAPSHOT_ISOLATED)[0][0])
