"""The operations of topics on SQLite. The transaction that appends entries has the write lock."""

from collections.abc import Sequence

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import Statement
from qstore.common.clock import milliseconds
from qstore.localkv.sqlite import operations
from qstore.localkv.topics.layout import ENTRY_PREFIX, head_key, rows_to_append

FILE = Statement("SELECT hex(file) FROM pragma_database_list WHERE name = 'main'")  # a path need not be UTF-8

# A remembered rowid would miss entries: SQLite reuses the rowid of a deleted last row, such as that of a lock.
NEWEST_ENTRIES = Statement("""
    SELECT key FROM (SELECT key FROM {kv} ORDER BY rowid DESC LIMIT 100) WHERE substr(key, 1, length(:prefix)) = :prefix
""")


def current_schema(tx: Transaction) -> str:
    """Return a text that identifies the file of the connection."""
    [(file,)] = tx.rows(FILE)
    return str(file)


def newest_entries(tx: Transaction, _ttls: Sequence[int]) -> set[str]:
    """Return the keys of the entries among the newest rows."""
    return {key for (key,) in tx.rows(NEWEST_ENTRIES, prefix=ENTRY_PREFIX)}


def append(tx: Transaction, is_v2: bool, topic: str, values: list[bytes], ttl: int) -> None:
    """Add entries to a topic."""
    now = milliseconds(tx.now())
    stored = operations.get_entry(tx, head_key(topic))
    head = None if stored is None else stored[:2]
    operations.put_rows(tx, is_v2, rows_to_append(topic, head, values, ttl, now))
