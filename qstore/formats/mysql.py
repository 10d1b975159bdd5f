"""The formats on MySQL and MariaDB. Their tables have the columns that `postgresql.py` describes.

DDL commits there, so each statement adds one object. MySQL has no IF NOT EXISTS for columns and indexes: the code that
runs these statements skips the objects that exist.
"""

from __future__ import annotations

from qstore.formats.format import DEAD_LETTERS, Schema
from qstore.formats.naming import MYSQL

EXACT = "CHARACTER SET utf8mb4 /*!80017 COLLATE utf8mb4_0900_bin */ /*M!100201 COLLATE utf8mb4_nopad_bin */"
"""Compares texts by their bytes. `utf8mb4_bin` would ignore spaces at the end. Each server reads only its comment."""

OPTIONS = f"ENGINE = InnoDB ROW_FORMAT = DYNAMIC {EXACT}"

GROUP_ID = "VARBINARY(1024)"
"""A group id is stored as UTF-8, because an index has room for only 768 characters of utf8mb4."""


def for_both(schema: Schema) -> dict[str, Schema]:
    """Return the entries of `Format.schemas` for MySQL and MariaDB."""
    return dict.fromkeys(MYSQL, schema)


def _add_columns(table: str, *columns: str) -> list[str]:
    return [f"ALTER TABLE {{{table}}} ADD COLUMN {column}" for column in columns]


_LEASED_OR_FIRST = "(SELECT seq FROM {messages} WHERE group_id = g.group_id ORDER BY lock_expiry DESC, seq LIMIT 1)"

# A publisher locks the row of its group in `group_ids` until it commits, in place of PostgreSQL's advisory lock.
# It gives the row a new `stamp`, by which a transaction with an older snapshot sees that there is a newer message.
TRANSPORT = Schema(
    tables=(
        f"""\
CREATE TABLE IF NOT EXISTS {{messages}} (
  seq          BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
  group_id     {GROUP_ID} NOT NULL,
  event        LONGTEXT NOT NULL,
  locked_by    LONGTEXT,
  lock_expiry  DOUBLE
) {OPTIONS}""",
        f"""\
CREATE TABLE IF NOT EXISTS {{groups}} (
  group_id         {GROUP_ID} PRIMARY KEY,
  last_claimed_at  DOUBLE NOT NULL DEFAULT 0.0,
  priority         INTEGER NOT NULL DEFAULT 0
) {OPTIONS}""",
    ),
    extras=(
        *_add_columns(
            "groups",
            "head BIGINT NOT NULL DEFAULT 0",
            f"holder LONGTEXT {EXACT}",
            "until DOUBLE",
            "parked_until DOUBLE NOT NULL DEFAULT 0",
            "tried_seq BIGINT NOT NULL DEFAULT 0",
            "attempts INTEGER NOT NULL DEFAULT 0",
        ),
        f"""\
CREATE TABLE IF NOT EXISTS {{group_ids}} (
  group_id  {GROUP_ID} PRIMARY KEY,
  stamp     BIGINT NOT NULL DEFAULT 0
) {OPTIONS}""",
        f"""\
CREATE TABLE IF NOT EXISTS {{dead_letters}} (
  seq       BIGINT PRIMARY KEY,
  group_id  {GROUP_ID} NOT NULL,
  event     LONGTEXT NOT NULL,
  priority  INTEGER NOT NULL,
  attempts  INTEGER NOT NULL,
  reason    LONGTEXT NOT NULL,
  dead_at   DOUBLE NOT NULL
) {OPTIONS}""",
        "CREATE INDEX {idx_messages_next} ON {messages} (group_id, seq)",
        "CREATE INDEX {idx_groups_turn} ON {groups} (parked_until, last_claimed_at, head)",
    ),
    extra_columns={
        "groups": ("head", "holder", "until", "parked_until", "tried_seq", "attempts"),
        "group_ids": ("group_id", "stamp"),
        DEAD_LETTERS: ("seq", "group_id", "event", "priority", "attempts", "reason", "dead_at"),
    },
    backfill=(
        """\
INSERT INTO {groups} (group_id) SELECT DISTINCT group_id FROM {messages} AS m
 WHERE NOT EXISTS (SELECT 1 FROM {groups} AS g WHERE g.group_id = m.group_id)""",
        f"UPDATE {{groups}} AS g SET head = coalesce({_LEASED_OR_FIRST}, head)",
        """\
UPDATE {groups} AS g LEFT JOIN {messages} AS m ON m.seq = g.head SET g.holder = m.locked_by, g.until = m.lock_expiry,
       g.parked_until = coalesce(CASE m.locked_by WHEN '__parked__' THEN m.lock_expiry END, 0)""",
        "DELETE FROM {group_ids} WHERE group_id NOT IN (SELECT group_id FROM {groups})",
        """\
INSERT INTO {group_ids} (group_id) SELECT group_id FROM {groups} AS g
 WHERE NOT EXISTS (SELECT 1 FROM {group_ids} AS i WHERE i.group_id = g.group_id)""",
    ),
    differences="""\
SELECT group_id FROM {messages} WHERE group_id NOT IN (SELECT group_id FROM {groups})
 UNION SELECT group_id FROM {groups} WHERE group_id NOT IN (SELECT group_id FROM {group_ids})
 UNION SELECT group_id FROM {group_ids} WHERE group_id NOT IN (SELECT group_id FROM {groups})
 UNION SELECT g.group_id FROM {groups} AS g JOIN {messages} AS m ON m.seq = g.head
  WHERE NOT (m.locked_by <=> g.holder AND m.lock_expiry <=> g.until)""",
)


def _meta(marker: str) -> tuple[str, str]:
    return (
        f"CREATE TABLE IF NOT EXISTS {{meta}} (`key` VARCHAR(512) PRIMARY KEY, value LONGTEXT NOT NULL) {OPTIONS}",
        f"INSERT INTO {{meta}} (`key`, value) VALUES ('format', '{marker}') ON DUPLICATE KEY UPDATE value = value",
    )


def _localkv(marker: str, version_column: str) -> Schema:
    return Schema(
        tables=(
            *_meta(marker),
            f"""\
CREATE TABLE IF NOT EXISTS {{kv}} (
  `key`       VARCHAR(512) PRIMARY KEY,
  value       LONGBLOB NOT NULL,
  expires_at  BIGINT{version_column}
) {OPTIONS}""",
        ),
        extras=("CREATE INDEX {idx_kv_expires} ON {kv} (expires_at)",),
    )


LOCALKV = _localkv("localkv.v1", "")

LOCALKV_V2 = _localkv("localkv.v2", ",\n  version     LONGTEXT NOT NULL")

LOCALQUEUE = Schema(
    tables=(
        *_meta("localqueue.v1"),
        f"""\
CREATE TABLE IF NOT EXISTS {{messages}} (
  id              BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
  payload_type    LONGTEXT NOT NULL,
  payload_data    LONGTEXT NOT NULL,
  enqueued_at     BIGINT NOT NULL,
  visible_at      BIGINT NOT NULL,
  attempt         INTEGER NOT NULL DEFAULT 0,
  receipt_handle  LONGTEXT
) {OPTIONS}""",
    ),
    extras=(
        *_add_columns("messages", "ready BOOLEAN NOT NULL DEFAULT true", "given_back INTEGER NOT NULL DEFAULT 0"),
        f"""\
CREATE TABLE IF NOT EXISTS {{dead_letters}} (
  id            BIGINT PRIMARY KEY,
  payload_type  LONGTEXT NOT NULL,
  payload_data  LONGTEXT NOT NULL,
  enqueued_at   BIGINT NOT NULL,
  attempts      INTEGER NOT NULL,
  reason        LONGTEXT NOT NULL,
  dead_at       BIGINT NOT NULL
) {OPTIONS}""",
        "CREATE INDEX {idx_messages_ready} ON {messages} (ready, enqueued_at, id)",
        "CREATE INDEX {idx_messages_waiting} ON {messages} (ready, visible_at)",
    ),
    extra_columns={
        "messages": ("ready", "given_back"),
        DEAD_LETTERS: ("id", "payload_type", "payload_data", "enqueued_at", "attempts", "reason", "dead_at"),
    },
)
