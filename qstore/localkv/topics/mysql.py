"""Appends entries to a topic on MySQL and MariaDB: two statements lock and read the head, and one writes all keys."""

from __future__ import annotations

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import Statement
from qstore.localkv.mysql import operations
from qstore.localkv.topics.layout import head_key, rows_to_append

DATABASE = Statement("SELECT database()")


def current_schema(tx: Transaction) -> str:
    """Return the database of the URL, or that of the last `USE`."""
    [(database,)] = tx.rows(DATABASE)
    return str(database)


def append(tx: Transaction, is_v2: bool, topic: str, values: list[bytes], ttl: int) -> None:
    """Add entries to a topic. The caller's snapshot does not matter, because this reads only the locked head."""
    stored = operations.lock_latest(tx, is_v2, head_key(topic))
    head = (stored.value, stored.expires_at) if stored.is_live else None
    operations.put_rows(tx, is_v2, rows_to_append(topic, head, values, ttl, stored.now))
