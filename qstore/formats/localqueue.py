"""`localqueue.v1`: the queue with a visibility timeout."""

from qstore.formats import mysql, postgresql, redeliveries, v1_1
from qstore.formats.format import DEAD_LETTERS, META_TABLE, Format, Schema
from qstore.formats.revision import Revision

DEAD_LETTER_COLUMNS = ("id", "payload_type", "payload_data", "enqueued_at", "attempts", "reason", "dead_at")

RESERVE_DEAD_IDS = (
    """\
INSERT OR IGNORE INTO {messages} (id, payload_type, payload_data, enqueued_at, visible_at)
  SELECT id, '', '', 0, 0 FROM {dead_letters} ORDER BY id DESC LIMIT 1""",
    "DELETE FROM {messages} WHERE payload_type = '' AND id = (SELECT max(id) FROM {dead_letters})",
)
"""Keep SQLite from reusing the ids of dead letters. A migration that rebuilds `messages` can lose the highest id."""

LOCALQUEUE = Format(
    store="localqueue",
    marker="localqueue.v1",
    columns={
        "meta": ("key", "value"),
        "messages": (
            *("id", "payload_type", "payload_data", "enqueued_at", "visible_at"),
            *("attempt", "receipt_handle"),
        ),
    },
    schemas={
        "sqlite": Schema(
            tables=(
                META_TABLE,
                "INSERT OR IGNORE INTO {meta} (key, value) VALUES ('format', 'localqueue.v1')",
                """\
CREATE TABLE IF NOT EXISTS {messages} (
id INTEGER PRIMARY KEY AUTOINCREMENT,
payload_type TEXT NOT NULL, -- "json" | "text"
payload_data TEXT NOT NULL, -- serialized JSON for "json", raw string for "text"
enqueued_at INTEGER NOT NULL, -- unix epoch MILLISECONDS
visible_at INTEGER NOT NULL, -- unix epoch MILLISECONDS; due when <= now
attempt INTEGER NOT NULL DEFAULT 0, -- delivery count, incremented per receive
receipt_handle TEXT -- UUID of the CURRENT delivery, NULL if never delivered
)""",
                "CREATE INDEX IF NOT EXISTS {idx_messages_visible} ON {messages} (visible_at, enqueued_at, id)",
            ),
            extras=(
                *redeliveries.EXTRAS,
                """\
CREATE TABLE IF NOT EXISTS {dead_letters} (
  id           INTEGER CONSTRAINT dead_letters_pkey PRIMARY KEY,
  payload_type TEXT NOT NULL,
  payload_data TEXT NOT NULL,
  enqueued_at  INTEGER NOT NULL,
  attempts     INTEGER NOT NULL,
  reason       TEXT NOT NULL,
  dead_at      INTEGER NOT NULL
)""",
            ),
            extra_columns={**redeliveries.COLUMNS, DEAD_LETTERS: DEAD_LETTER_COLUMNS},
            backfill=(*RESERVE_DEAD_IDS, *redeliveries.BACKFILL),
            differences=redeliveries.DIFFERENCES,
        ),
        "postgresql": postgresql.LOCALQUEUE,
        **mysql.for_both(mysql.LOCALQUEUE),
    },
    v1_1=v1_1.LOCALQUEUE,
)

REVISIONS = (
    Revision("localqueue.v1", LOCALQUEUE),
    Revision("localqueue.v1.1", LOCALQUEUE),
    Revision("localqueue.v1.2", LOCALQUEUE),
)
