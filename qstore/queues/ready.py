"""Counts the messages of a queue that are neither in flight nor delayed."""

from __future__ import annotations

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import SERVER_MILLISECONDS, SERVER_NOW, Statement
from qstore.clock import milliseconds
from qstore.queues import states

_LIMIT = "LIMIT CAST(:at_most AS bigint)"

_UNLOCKED = f"SELECT count(*) FROM (SELECT 1 FROM {{messages}} WHERE {states.is_backlog(':now')} {_LIMIT}) AS m"

_UNLOCKED_IN_FILE = Statement(_UNLOCKED)
_UNLOCKED_ON_SERVER = Statement(_UNLOCKED.replace(":now", f"(SELECT {SERVER_NOW})"))

_VISIBLE_IN_FILE = Statement(f"SELECT count(*) FROM (SELECT 1 FROM {{messages}} WHERE visible_at <= :now {_LIMIT})")

# Each part has an index.
_VISIBLE_ON_SERVER = Statement(f"""
    SELECT count(*) FROM (
      SELECT 1 FROM {{messages}} WHERE ready AND visible_at <= (SELECT {SERVER_MILLISECONDS})
      UNION ALL SELECT 1 FROM {{messages}} WHERE NOT ready AND visible_at <= (SELECT {SERVER_MILLISECONDS})
      {_LIMIT}) AS m
""")


def count_unlocked(tx: Transaction, dialect: str, at_most: int) -> int:
    """Count in the transport."""
    if dialect == "postgresql":
        return int(tx.rows(_UNLOCKED_ON_SERVER, at_most=at_most)[0][0])
    return int(tx.rows(_UNLOCKED_IN_FILE, at_most=at_most, now=tx.now())[0][0])


def count_visible(tx: Transaction, dialect: str, at_most: int) -> int:
    """Count in the localqueue."""
    if dialect == "postgresql":
        return int(tx.rows(_VISIBLE_ON_SERVER, at_most=at_most)[0][0])
    return int(tx.rows(_VISIBLE_IN_FILE, at_most=at_most, now=milliseconds(tx.now()))[0][0])
