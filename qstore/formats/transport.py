"""`transport.v1`: the FIFO queue in which one message of a group is in flight at a time."""

from qstore.formats import group_schedule, mysql, postgresql, v1_1
from qstore.formats.format import DEAD_LETTERS, Format, Schema
from qstore.formats.revision import Revision

DEAD_LETTER_COLUMNS = ("seq", "group_id", "event", "priority", "attempts", "reason", "dead_at")

RESERVE_DEAD_SEQS = (
    """\
INSERT OR IGNORE INTO {messages} (seq, group_id, event)
  SELECT seq, '', '' FROM {dead_letters} ORDER BY seq DESC LIMIT 1""",
    "DELETE FROM {messages} WHERE group_id = '' AND event = '' AND seq = (SELECT max(seq) FROM {dead_letters})",
)
"""Keep SQLite from reusing the seqs of dead letters. A migration that rebuilds `messages` can lose the highest seq."""

RESTORE_GROUPS = """\
INSERT INTO {groups} (group_id)
  SELECT DISTINCT group_id FROM {messages} AS m WHERE NOT EXISTS (SELECT 1 FROM {groups} WHERE group_id = m.group_id)
  RETURNING 1"""

TRANSPORT = Format(
    store="transport",
    marker="transport.v1",
    columns={
        "messages": ("seq", "group_id", "event", "locked_by", "lock_expiry"),
        "groups": ("group_id", "last_claimed_at", "priority"),
    },
    schemas={
        "sqlite": Schema(
            tables=(
                """\
CREATE TABLE IF NOT EXISTS {messages} (
  seq          INTEGER PRIMARY KEY AUTOINCREMENT,  -- monotonic id: FIFO order + the Lease handle
  group_id     TEXT NOT NULL,                      -- the execution id (the exclusivity group)
  event        TEXT NOT NULL,                      -- the Event JSON (event.model_dump_json())
  locked_by    TEXT,                               -- worker id while leased / "__parked__" / NULL when free
  lock_expiry  REAL                                -- epoch when the lease (or park) ends; NULL when free
)""",
                """\
CREATE TABLE IF NOT EXISTS {groups} (
  group_id       TEXT PRIMARY KEY,    -- one row per group that has messages
  last_claimed_at REAL NOT NULL DEFAULT 0.0,  -- epoch of last claim (0 = never claimed)
  priority        INT  NOT NULL DEFAULT 0     -- set on first publish; 0–4
)""",  # noqa: RUF001  the dash is in the format's text
            ),
            extras=(
                *group_schedule.EXTRAS,
                """\
CREATE TABLE IF NOT EXISTS {dead_letters} (
  seq      INTEGER CONSTRAINT dead_letters_pkey PRIMARY KEY,
  group_id TEXT NOT NULL,
  event    TEXT NOT NULL,
  priority INTEGER NOT NULL,
  attempts INTEGER NOT NULL,
  reason   TEXT NOT NULL,
  dead_at  REAL NOT NULL
)""",
            ),
            extra_columns={**group_schedule.COLUMNS, DEAD_LETTERS: DEAD_LETTER_COLUMNS},
            backfill=(*RESERVE_DEAD_SEQS, *group_schedule.BACKFILL),
            around_backfill=group_schedule.KEEP_ATTEMPTS,
            restore=("added missing groups", RESTORE_GROUPS),
            differences=group_schedule.DIFFERENCES,
        ),
        "postgresql": postgresql.TRANSPORT,
        **mysql.for_both(mysql.TRANSPORT),
    },
    v1_1=v1_1.TRANSPORT,
)

REVISIONS = (
    Revision("transport.v1", TRANSPORT),
    Revision("transport.v1.1", TRANSPORT),
    Revision("transport.v1.2", TRANSPORT),
)
