"""The formats on PostgreSQL: the same tables as on SQLite with 64-bit times, and columns for parallel writers."""

from qstore.formats.format import DEAD_LETTERS, Schema

# Queue tables are small and change all the time, so dead rows slow them down. Autovacuum therefore starts after a
# number of dead rows, not after a share of the table, and does not pause. Pages keep room for the next version of a
# row.
_HOT = (
    "autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0,"
    " autovacuum_vacuum_insert_threshold = 100000, autovacuum_analyze_scale_factor = 0.1,"
    " autovacuum_analyze_threshold = 5000"
)

TRANSPORT = Schema(
    tables=(
        """\
CREATE TABLE IF NOT EXISTS {messages} (
  seq          BIGSERIAL PRIMARY KEY,
  group_id     TEXT COLLATE "C" NOT NULL,
  event        TEXT NOT NULL,
  locked_by    TEXT,
  lock_expiry  DOUBLE PRECISION
)""",
        """\
CREATE TABLE IF NOT EXISTS {groups} (
  group_id         TEXT COLLATE "C" PRIMARY KEY,
  last_claimed_at  DOUBLE PRECISION NOT NULL DEFAULT 0.0,
  priority         INTEGER NOT NULL DEFAULT 0
)""",
    ),
    # The lease of a message is stored in the row of its group, and copied to the message for readers. A publisher only
    # inserts rows, so it never waits for a claim or ack, nor the other way round. Columns of `groups`:
    #   head           the message that was claimed last; in a new group, its first message
    #   holder, until  the worker that has the lease on it (or `__parked__`), and the end of the lease
    #   parked_until   a copy of `until` while the message is delayed, otherwise 0. `until` itself is in no index, so
    #                  that ack, nack and extend update no index. (The planner expects few rows with IS NULL, so 0)
    #   tried_seq      the message that was delivered last without an ack; 0 if there was none
    #   attempts       how many deliveries of this message have ended. A claim adds the delivery whose lease has expired
    # `group_ids` lists the groups that have a row in `groups`. A publisher that inserts a group first inserts its id
    # here: on `groups` itself, it would have to wait for a claim or ack that is changing the row.
    # `has_group` is false for a message that was inserted by another program: its group may have no row.
    extras=(
        """\
ALTER TABLE {messages}
  ADD COLUMN IF NOT EXISTS has_group  BOOLEAN NOT NULL DEFAULT false""",
        """\
ALTER TABLE {groups}
  ADD COLUMN IF NOT EXISTS head          BIGINT NOT NULL DEFAULT 0,
  ADD COLUMN IF NOT EXISTS holder        TEXT,
  ADD COLUMN IF NOT EXISTS until         DOUBLE PRECISION,
  ADD COLUMN IF NOT EXISTS parked_until  DOUBLE PRECISION NOT NULL DEFAULT 0,
  ADD COLUMN IF NOT EXISTS tried_seq     BIGINT NOT NULL DEFAULT 0,
  ADD COLUMN IF NOT EXISTS attempts      INTEGER NOT NULL DEFAULT 0""",
        """\
CREATE TABLE IF NOT EXISTS {group_ids} (
  group_id  TEXT COLLATE "C" PRIMARY KEY
)""",
        """\
CREATE TABLE IF NOT EXISTS {dead_letters} (
  seq       BIGINT PRIMARY KEY,
  group_id  TEXT COLLATE "C" NOT NULL,
  event     TEXT NOT NULL,
  priority  INTEGER NOT NULL,
  attempts  INTEGER NOT NULL,
  reason    TEXT NOT NULL,
  dead_at   DOUBLE PRECISION NOT NULL
)""",
        f"ALTER TABLE {{messages}} SET (fillfactor = 70, {_HOT})",
        f"ALTER TABLE {{groups}} SET (fillfactor = 70, {_HOT})",
        f"ALTER TABLE {{group_ids}} SET ({_HOT})",
        "CREATE INDEX IF NOT EXISTS {idx_messages_next} ON {messages} (group_id, seq)",
        "CREATE INDEX IF NOT EXISTS {idx_messages_foreign} ON {messages} (seq) WHERE NOT has_group",
        "CREATE INDEX IF NOT EXISTS {idx_groups_turn} ON {groups} (last_claimed_at, head) WHERE parked_until <= 0",
        """\
CREATE INDEX IF NOT EXISTS {idx_groups_priority} ON {groups} (priority, last_claimed_at, head)
  WHERE parked_until <= 0 AND priority > 0""",
        "CREATE INDEX IF NOT EXISTS {idx_groups_parked} ON {groups} (parked_until) WHERE parked_until > 0",
    ),
    extra_columns={
        "messages": ("has_group",),
        "groups": ("head", "holder", "until", "parked_until", "tried_seq", "attempts"),
        "group_ids": ("group_id",),
        DEAD_LETTERS: ("seq", "group_id", "event", "priority", "attempts", "reason", "dead_at"),
    },
    # Each operation of a repository writes to `messages`, so a lock on this table alone keeps them out. A second lock
    # could deadlock.
    backfill=(
        "LOCK TABLE {messages} IN EXCLUSIVE MODE",
        "INSERT INTO {groups} (group_id) SELECT DISTINCT group_id FROM {messages} ON CONFLICT (group_id) DO NOTHING",
        """\
UPDATE {groups} AS g SET head = coalesce(m.seq, g.head), holder = m.locked_by, until = m.lock_expiry,
       parked_until = coalesce(CASE m.locked_by WHEN '__parked__' THEN m.lock_expiry END, 0)
  FROM {groups} AS a LEFT JOIN (
    SELECT DISTINCT ON (group_id) group_id, seq, locked_by, lock_expiry FROM {messages}
     ORDER BY group_id, lock_expiry DESC NULLS LAST, seq) AS m ON m.group_id = a.group_id
 WHERE a.group_id = g.group_id""",
        "DELETE FROM {group_ids} AS i WHERE NOT EXISTS (SELECT FROM {groups} AS g WHERE g.group_id = i.group_id)",
        "INSERT INTO {group_ids} (group_id) SELECT group_id FROM {groups} ON CONFLICT (group_id) DO NOTHING",
        "UPDATE {messages} SET has_group = true WHERE NOT has_group",
    ),
    # Groups without a row, or without an id in `group_ids`; ids without a group; and groups whose lease differs from
    # that of their messages.
    differences="""\
SELECT group_id FROM {messages} AS m WHERE NOT EXISTS (SELECT FROM {groups} AS g WHERE g.group_id = m.group_id)
 UNION SELECT coalesce(g.group_id, i.group_id) FROM {groups} AS g FULL JOIN {group_ids} AS i ON i.group_id = g.group_id
  WHERE g.group_id IS NULL OR i.group_id IS NULL
 UNION SELECT g.group_id FROM {groups} AS g JOIN {messages} AS m ON m.group_id = g.group_id
  WHERE CASE WHEN m.seq = g.head THEN (m.locked_by, m.lock_expiry) IS DISTINCT FROM (g.holder, g.until)
             ELSE g.head = 0 OR m.lock_expiry >= date_part('epoch', clock_timestamp()) END""",
)

_META = """\
CREATE TABLE IF NOT EXISTS {meta} (
  key    TEXT COLLATE "C" PRIMARY KEY,
  value  TEXT NOT NULL
)"""

LOCALKV = Schema(
    tables=(
        _META,
        "INSERT INTO {meta} (key, value) VALUES ('format', 'localkv.v1') ON CONFLICT (key) DO NOTHING",
        """\
CREATE TABLE IF NOT EXISTS {kv} (
  key         TEXT COLLATE "C" PRIMARY KEY,
  value       BYTEA NOT NULL,
  expires_at  BIGINT
)""",
    ),
    extras=(
        f"ALTER TABLE {{kv}} SET (fillfactor = 80, {_HOT})",
        "CREATE INDEX IF NOT EXISTS {idx_kv_expires} ON {kv} (expires_at) WHERE expires_at IS NOT NULL",
    ),
)

LOCALKV_V2 = Schema(
    tables=(
        _META,
        "INSERT INTO {meta} (key, value) VALUES ('format', 'localkv.v2') ON CONFLICT (key) DO NOTHING",
        """\
CREATE TABLE IF NOT EXISTS {kv} (
  key         TEXT COLLATE "C" PRIMARY KEY,
  value       BYTEA NOT NULL,
  expires_at  BIGINT,
  version     TEXT NOT NULL
)""",
    ),
    extras=LOCALKV.extras,
)

LOCALQUEUE = Schema(
    tables=(
        _META,
        "INSERT INTO {meta} (key, value) VALUES ('format', 'localqueue.v1') ON CONFLICT (key) DO NOTHING",
        """\
CREATE TABLE IF NOT EXISTS {messages} (
  id              BIGSERIAL PRIMARY KEY,
  payload_type    TEXT NOT NULL,
  payload_data    TEXT NOT NULL,
  enqueued_at     BIGINT NOT NULL,
  visible_at      BIGINT NOT NULL,
  attempt         INTEGER NOT NULL DEFAULT 0,
  receipt_handle  TEXT
)""",
    ),
    # ready: true if the message can be received, false while it waits for its visible_at. It is only a hint. A receive
    # also checks visible_at, so a program that writes only the format's own columns does no harm.
    # given_back: the number of deliveries at the time when a worker last gave the message back, otherwise 0.
    # It is negative after `give_back` of a message whose previous visibility timeout had expired.
    extras=(
        """\
ALTER TABLE {messages}
  ADD COLUMN IF NOT EXISTS ready       BOOLEAN NOT NULL DEFAULT true,
  ADD COLUMN IF NOT EXISTS given_back  INTEGER NOT NULL DEFAULT 0""",
        """\
CREATE TABLE IF NOT EXISTS {dead_letters} (
  id            BIGINT PRIMARY KEY,
  payload_type  TEXT NOT NULL,
  payload_data  TEXT NOT NULL,
  enqueued_at   BIGINT NOT NULL,
  attempts      INTEGER NOT NULL,
  reason        TEXT NOT NULL,
  dead_at       BIGINT NOT NULL
)""",
        f"ALTER TABLE {{messages}} SET (fillfactor = 70, {_HOT})",
        "CREATE INDEX IF NOT EXISTS {idx_messages_ready} ON {messages} (enqueued_at, id) WHERE ready",
        "CREATE INDEX IF NOT EXISTS {idx_messages_waiting} ON {messages} (visible_at) WHERE NOT ready",
    ),
    extra_columns={
        "messages": ("ready", "given_back"),
        DEAD_LETTERS: ("id", "payload_type", "payload_data", "enqueued_at", "attempts", "reason", "dead_at"),
    },
)
