"""The operations of topics on MySQL and MariaDB. To append, two statements lock the head, and one writes all keys."""

from collections.abc import Sequence

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import MYSQL_MILLISECONDS as NOW
from qstore.backends.sql import Statement
from qstore.localkv.mysql import operations
from qstore.localkv.topics.layout import ENTRY_PREFIX, head_key, rows_to_append

DATABASE = Statement("SELECT database()")

# Only the expiry tells when a key was written. The subquery reads its index, and ends at the limit also if a cache
# writes many keys with the same ttl. The range leaves a publisher one second to commit.
NEWEST_ENTRIES = Statement(f"""
    SELECT newest.key FROM (
        SELECT e.key FROM {{kv}} AS e WHERE expires_at BETWEEN {NOW} + :ttl - 1000 AND {NOW} + :ttl
         ORDER BY expires_at DESC LIMIT 200) AS newest
     WHERE left(newest.key, length(:prefix)) = :prefix
""")


def current_schema(tx: Transaction) -> str:
    """Return the database of the URL, or that of the last `USE`."""
    [(database,)] = tx.rows(DATABASE)
    return str(database)


def newest_entries(tx: Transaction, ttls: Sequence[int]) -> set[str]:
    """Return the keys of the entries among the newest rows that have one of these ttls."""
    return {key for ttl in ttls for (key,) in tx.rows(NEWEST_ENTRIES, ttl=ttl, prefix=ENTRY_PREFIX)}


def append(tx: Transaction, is_v2: bool, topic: str, values: list[bytes], ttl: int) -> None:
    """Add entries to a topic. The caller's snapshot does not matter, because this reads only the locked head."""
    stored = operations.lock_latest(tx, is_v2, head_key(topic))
    head = (stored.value, stored.expires_at) if stored.is_live else None
    operations.put_rows(tx, is_v2, rows_to_append(topic, head, values, ttl, stored.now))
