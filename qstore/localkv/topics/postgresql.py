"""Appends entries to a topic on PostgreSQL, with one statement that also notifies the processes that subscribe."""

from qstore.backends.database.transaction import Transaction
from qstore.backends.postgresql.notifier import FEEDS
from qstore.backends.sql import LIMIT_LOCK_WAIT, Statement
from qstore.backends.sql import SERVER_MILLISECONDS as NOW
from qstore.localkv.interface import ByFormat, OtherFormat
from qstore.localkv.postgresql.operations import sweep_if_due
from qstore.localkv.postgresql.statements import MAY_WRITE_V1, NEW_VERSION
from qstore.localkv.topics.layout import DAY, SERIES, entry_prefix, head_key, hint_of

# `layout.rows_to_append` explains the head.
_MOVE_HEAD = f"""(value, expires_at) = (
        SELECT CASE WHEN kv.expires_at <= now THEN excluded.value
                    ELSE convert_to(CAST(CAST(encode(kv.value, 'escape') AS bigint) + count AS text), 'UTF8') END,
               CASE WHEN kv.expires_at >= now + ttl + {DAY} THEN kv.expires_at ELSE excluded.expires_at END
          FROM t)"""

# On the other format, the statement writes and returns no row.
APPEND = ByFormat(
    v1=Statement(f"""
    WITH t AS MATERIALIZED (SELECT {NOW} AS now, CAST(:ttl AS bigint) AS ttl, CAST(:count AS bigint) AS count),
    head AS (
      INSERT INTO {{kv}} AS kv (key, value, expires_at)
      SELECT CAST(:head AS text), convert_to(CAST(now / {DAY} * {SERIES} + count AS text), 'UTF8'),
             now + ttl + {2 * DAY}
        FROM t WHERE {MAY_WRITE_V1}
      ON CONFLICT (key) DO UPDATE SET {_MOVE_HEAD}
      RETURNING CAST(encode(value, 'escape') AS bigint) AS last_id),
    entries AS (
      INSERT INTO {{kv}} (key, value, expires_at)
      SELECT CAST(:prefix AS text) || CAST(last_id - count + position AS text), value,
             {NOW} + ttl
        FROM head, t, unnest(CAST(:values AS bytea[])) WITH ORDINALITY AS given (value, position)
      ON CONFLICT (key) DO UPDATE
      SET value = excluded.value, expires_at = excluded.expires_at)
    SELECT {FEEDS.notify_in_write} FROM head"""),
    v2=Statement(f"""
    WITH t AS MATERIALIZED (SELECT {NOW} AS now, CAST(:ttl AS bigint) AS ttl, CAST(:count AS bigint) AS count),
    head AS (
      INSERT INTO {{kv}} AS kv (key, value, expires_at, version)
      SELECT CAST(:head AS text), convert_to(CAST(now / {DAY} * {SERIES} + count AS text), 'UTF8'),
             now + ttl + {2 * DAY}, {NEW_VERSION}
        FROM t WHERE {LIMIT_LOCK_WAIT}
      ON CONFLICT (key) DO UPDATE SET version = excluded.version, {_MOVE_HEAD}
      RETURNING CAST(encode(value, 'escape') AS bigint) AS last_id),
    entries AS (
      INSERT INTO {{kv}} (key, value, expires_at, version)
      SELECT CAST(:prefix AS text) || CAST(last_id - count + position AS text), value,
             {NOW} + ttl, {NEW_VERSION}
        FROM head, t, unnest(CAST(:values AS bytea[])) WITH ORDINALITY AS given (value, position)
      ON CONFLICT (key) DO UPDATE
      SET value = excluded.value, expires_at = excluded.expires_at, version = excluded.version)
    SELECT {FEEDS.notify_in_write} FROM head"""),
)

SCHEMA = Statement("""
    SELECT current_database(),
           (SELECT CAST(CAST(relnamespace AS regnamespace) AS text) FROM pg_class WHERE oid = to_regclass('{kv}'))""")


def current_schema(tx: Transaction) -> str:
    """Return the database, and the schema in which the `search_path` finds the table."""
    [(database, schema)] = tx.rows(SCHEMA)
    return f"{database}.{schema}"


def append(tx: Transaction, is_v2: bool, topic: str, values: list[bytes], ttl: int) -> None:
    """Add entries to a topic."""
    head = head_key(topic)
    binds = {"head": head, "prefix": entry_prefix(topic), "values": values, "count": len(values), "ttl": ttl}
    written = tx.rows(APPEND[is_v2], **binds, hint=hint_of(topic), notify=tx.notify_in_send())
    if not written:
        raise OtherFormat
    sweep_if_due(tx, sum(map(len, values)), len(values))
