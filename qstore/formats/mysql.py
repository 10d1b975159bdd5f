"""The formats on MySQL and MariaDB. Their tables have the columns that `postgresql.py` describes.

DDL commits there, so each statement adds one object. MySQL has no IF NOT EXISTS for columns and indexes: the code that
runs these statements skips the objects that exist.
"""

from dataclasses import replace

from qstore.formats.format import DEAD_LETTERS, Schema
from qstore.formats.naming import MYSQL

BY_BYTES = "/*!80017 COLLATE utf8mb4_0900_bin */ /*M!100201 COLLATE utf8mb4_nopad_bin */"

EXACT = f"CHARACTER SET utf8mb4 {BY_BYTES}"
"""Compares texts by their bytes. `utf8mb4_bin` would ignore spaces at the end. Each server reads only its comment."""

OPTIONS = f"ENGINE = InnoDB ROW_FORMAT = DYNAMIC {EXACT}"

GROUP_ID = "VARBINARY(1024)"
"""A group id is stored as UTF-8, because an index has room for only 768 characters of utf8mb4."""

QUEUE_LENGTH = 200
KIND_LENGTH = 512
WORKER_ID_LENGTH = 768
"""The most characters of the names in the primary keys of the activity store."""


def for_both(schema: Schema) -> dict[str, Schema]:
    """Return the entries of `Format.schemas` for MySQL and MariaDB."""
    return dict.fromkeys(MYSQL, schema)


def _add_columns(table: str, *columns: str) -> list[str]:
    return [f"ALTER TABLE {{{table}}} ADD COLUMN {column}" for column in columns]


_LEASED_OR_FIRST = "(SELECT seq FROM {messages} WHERE group_id = g.group_id ORDER BY lock_expiry DESC, seq LIMIT 1)"

# A publisher locks the row of its group in `group_ids` until it commits, in place of PostgreSQL's advisory lock.
# It gives the row a new `stamp`, by which it tells the rows that it has found from those that it has created.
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

# The conversion adds the column, which leaves the versions empty. From then on, each write sets a version. The marker
# changes last, so a store with the column and the marker of `localkv.v1` still needs these statements.
LOCALKV_V2 = replace(
    _localkv("localkv.v2", ",\n  version     LONGTEXT NOT NULL"),
    backfill=(
        "UPDATE {kv} SET version = left(sha2(uuid(), 256), 32) WHERE version = ''",
        """\
UPDATE {meta} SET value = 'localkv.v2'
 WHERE `key` = 'format' AND NOT EXISTS (SELECT 1 FROM {kv} WHERE version = '')""",
    ),
)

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

ACTIVITY = Schema(
    tables=(
        f"""\
CREATE TABLE IF NOT EXISTS {{totals}} (
  minute           DATETIME(6) NOT NULL,
  queue            VARCHAR({QUEUE_LENGTH}) NOT NULL,
  kind             VARCHAR({KIND_LENGTH}) NOT NULL,
  succeeded        BIGINT NOT NULL DEFAULT 0,
  failed           BIGINT NOT NULL DEFAULT 0,
  total_duration   DOUBLE NOT NULL DEFAULT 0,
  longest_duration DOUBLE NOT NULL DEFAULT 0,
  backlog          BIGINT,
  PRIMARY KEY (minute, queue, kind)
) {OPTIONS}""",
        f"""\
CREATE TABLE IF NOT EXISTS {{workers}} (
  worker_id  VARCHAR({WORKER_ID_LENGTH}) NOT NULL PRIMARY KEY,
  queues     LONGTEXT NOT NULL,
  started_at DATETIME(6) NOT NULL,
  seen_at    DATETIME(6) NOT NULL,
  stopped_at DATETIME(6),
  version    LONGTEXT NOT NULL,
  kinds      LONGTEXT,
  schedules  LONGTEXT NOT NULL,
  messages   LONGTEXT NOT NULL
) {OPTIONS}""",
        f"""\
CREATE TABLE IF NOT EXISTS {{pauses}} (
  queue     VARCHAR({QUEUE_LENGTH}) NOT NULL PRIMARY KEY,
  reason    LONGTEXT NOT NULL,
  paused_at DATETIME(6) NOT NULL
) {OPTIONS}""",
        f"""\
CREATE TABLE IF NOT EXISTS {{attempts}} (
  id         BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
  queue      VARCHAR({QUEUE_LENGTH}) NOT NULL,
  message_id BIGINT NOT NULL,
  group_id   LONGTEXT,
  kind       LONGTEXT,
  attempt    BIGINT NOT NULL,
  outcome    VARCHAR(32) NOT NULL,
  worker_id  LONGTEXT,
  started_at DATETIME(6) NOT NULL,
  duration   DOUBLE,
  error      LONGTEXT,
  traceback  LONGTEXT
) {OPTIONS}""",
        "CREATE INDEX {idx_attempts_message} ON {attempts} (queue, message_id, id)",
        "CREATE INDEX {idx_attempts_outcome} ON {attempts} (queue, outcome, id)",
        "CREATE INDEX {idx_attempts_started} ON {attempts} (started_at)",
        "CREATE INDEX {idx_attempts_failed} ON {attempts} (queue, started_at, id)",
    )
)
