"""Files that the reference implementation creates and uses, written with the standard library's `sqlite3`.

`tests/golden` contains a copy of its SQL, so that the tests do not depend on qstore's own copy.
"""

import os
import re
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from qstore.formats import newest
from tests.support.backends import STORES
from tests.support.processes import CONTEXT

__all__ = [
    "ACTIVITY_TABLES",
    "FILLING",
    "IN_FILE",
    "MARKERS",
    "NEWEST",
    "NOW",
    "SIDE_TABLES",
    "STORES",
    "SUPPORTED",
    "TABLES",
    "USING",
    "crash",
    "crash_in_commit",
    "create_statements",
    "make",
    "make_complete",
    "rows",
    "run",
    "statements",
]

GOLDEN = Path(__file__).parents[1] / "golden"

MARKERS = {"transport": "transport.v1", "localkv": "localkv.v1", "localqueue": "localqueue.v1"}
SUPPORTED = {**MARKERS, "localkv": "localkv.v1 or localkv.v2"}
"""What an error says about the formats of each store."""

NEWEST = {store: newest(store).id for store in MARKERS}
IN_FILE = {store: (id,) if store == "localkv" else ("activity.v1.1", id) for store, id in NEWEST.items()}
"""The revisions in the file of each store, sorted."""

ACTIVITY_TABLES = {
    store: ()
    if store == "localkv"
    else ("attempts", "totals", "workers", "pauses", "calls", "parked", "starts", "steps", "signals")
    for store in MARKERS
}
"""The tables of the activity store in the file of each store."""

TABLES = {"transport": ("messages", "groups"), "localkv": ("meta", "kv"), "localqueue": ("meta", "messages")}

SIDE_TABLES = {
    "transport": ("group_schedule", "dead_letters"),
    "localkv": (),
    "localqueue": ("redeliveries", "redelivery_watermark", "given_back", "dead_letters"),
}
"""The tables that qstore adds."""

NOW = 1_700_000_000

Script = Sequence[tuple[str, Sequence[Any] | dict[str, Any]]]

SEND = "INSERT INTO messages (payload_type, payload_data, enqueued_at, visible_at, attempt) VALUES (?, ?, ?, ?, 0)"

CLAIM = """
SELECT m.seq, m.group_id, m.event
  FROM messages m JOIN groups g ON g.group_id = m.group_id
  WHERE (m.locked_by IS NULL OR m.lock_expiry < ?)
    AND m.group_id NOT IN (
      SELECT group_id FROM messages WHERE locked_by IS NOT NULL AND lock_expiry >= ?)
    AND g.priority >= ?
  ORDER BY g.last_claimed_at ASC, m.seq ASC LIMIT 1"""

PUT_IF_ABSENT = """
INSERT INTO kv (key, value, expires_at) VALUES (?1, ?2, ?3)
ON CONFLICT(key) DO UPDATE SET value = ?2, expires_at = ?3
WHERE kv.expires_at IS NOT NULL AND kv.expires_at <= ?4"""

RECEIVE = """
UPDATE messages
SET visible_at = ?1, attempt = attempt + 1,
receipt_handle = ?2 WHERE id = ?3
RETURNING payload_type, payload_data, attempt"""


def numbered(*values: object) -> dict[str, object]:
    """Return values for `?1`, `?2`, …, which the driver expects as named parameters."""
    return {str(number): value for number, value in enumerate(values, 1)}


FILLING: dict[str, Script] = {
    "transport": [
        ("INSERT INTO messages (group_id, event) VALUES (?, ?)", ("a", '{"id":"1","kind":"k","data":{}}')),
        ("INSERT OR IGNORE INTO groups (group_id, priority) VALUES (?, ?)", ("a", 3)),
        ("INSERT INTO messages (group_id, event) VALUES (?, ?)", ("ünï😀", '{"id":"2","kind":"k","data":{"é":1.0}}')),
        ("INSERT OR IGNORE INTO groups (group_id, priority) VALUES (?, ?)", ("ünï😀", 0)),
        ("UPDATE groups SET last_claimed_at = ? WHERE group_id = ?", (NOW + 0.25, "a")),
        ("UPDATE messages SET locked_by = ?, lock_expiry = ? WHERE seq = ?", ("w", NOW + 30.125, 1)),
        ("UPDATE messages SET locked_by = ?, lock_expiry = ? WHERE seq = ?", ("__parked__", NOW + 60.5, 2)),
    ],
    "localkv": [
        ("INSERT INTO kv (key, value, expires_at) VALUES (?, ?, ?)", ("k", b"\x00\xff", None)),
        ("INSERT INTO kv (key, value, expires_at) VALUES (?, ?, ?)", ("expired", b"", 1)),
        ("INSERT INTO kv (key, value, expires_at) VALUES (?, ?, ?)", ("ünï😀", b"v" * 9000, 4_000_000_000_000)),
    ],
    "localqueue": [
        (
            SEND,
            ("json", '{"b":1,"a":1.0}', NOW * 1000, NOW * 1000),
        ),
        (
            SEND,
            ("text", "é😀", NOW * 1000, NOW * 1000),
        ),
        (
            "UPDATE messages SET visible_at = ?, attempt = attempt + 1, receipt_handle = ? WHERE id = ?",
            (NOW * 1000 + 30_000, "9d3b1c54-0000-4000-8000-000000000000", 1),
        ),
    ],
}
"""Statements that write rows in every state."""

USING: dict[str, Script] = {
    "transport": [
        ("INSERT INTO messages (group_id, event) VALUES (?, ?)", ("later", "{}")),
        ("INSERT OR IGNORE INTO groups (group_id, priority) VALUES (?, ?)", ("later", 4)),
        (CLAIM, (NOW, NOW, 0)),
        ("DELETE FROM messages WHERE seq = ?", (3,)),
        (
            "DELETE FROM groups WHERE group_id = ? AND NOT EXISTS (SELECT 1 FROM messages WHERE group_id = ?)",
            ("later", "later"),
        ),
    ],
    "localkv": [
        (PUT_IF_ABSENT, numbered("expired", b"taken over", None, NOW)),
        ("SELECT key, value FROM kv WHERE key >= ? ORDER BY key", ("",)),
        ("DELETE FROM kv WHERE key = ?", ("expired",)),
    ],
    "localqueue": [
        ("SELECT id FROM messages WHERE visible_at <= ? ORDER BY enqueued_at, id LIMIT ?", (NOW * 1000, 10)),
        (RECEIVE, numbered(NOW * 1000 + 30_000, "uuid", 2)),
        ("DELETE FROM messages WHERE id = ? AND receipt_handle = ?", (2, "uuid")),
    ],
}
"""Statements of the reference implementation that use the rows of `FILLING`."""


def statements(store: str) -> list[str]:
    """Split the DDL of the reference implementation into statements.

    Each ends with `;` at the end of a line, or a blank line.
    """
    text = (GOLDEN / f"{store}_v1.sql").read_text(encoding="utf-8")
    return [each for each in re.split(r";\n|\n\n", text.rstrip("\n") + "\n") if each.strip()]


def create_statements(store: str) -> list[str]:
    """Return the CREATE statements as SQLite stores them, without IF NOT EXISTS."""
    return [each.strip().replace(" IF NOT EXISTS", "", 1) for each in statements(store) if each.startswith("CREATE")]


def make(path: Path, store: str, *, journal_mode: str = "delete", filled: bool = False) -> Path:
    """Create a file as the reference implementation does, and close it cleanly."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(f"PRAGMA journal_mode = {journal_mode}").fetchall()
        for statement in statements(store):
            connection.execute(statement)
        for statement, values in FILLING[store] if filled else ():
            connection.execute(statement, values)
    return path


def make_complete(path: Path, store: str, *, activity: bool = True) -> Path:
    """Create a file as qstore does: with the tables of the reference implementation, and those that qstore adds."""
    make(path, store)
    if SIDE_TABLES[store]:
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript((GOLDEN / f"{store}_extras.sql").read_text(encoding="utf-8"))
            if activity:
                for name in ("activity_v1.sql", "activity_v1_1.sql"):
                    connection.executescript((GOLDEN / name).read_text(encoding="utf-8"))
    return path


def run(path: Path, *script: str, journal_mode: str = "delete") -> Path:
    """Execute statements with the standard library's driver in autocommit mode."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(f"PRAGMA journal_mode = {journal_mode}").fetchall()
        for statement in script:
            connection.execute(statement).fetchall()
    return path


def crash(path: Path, *script: str, filled: str = "") -> Path:
    """Execute statements in WAL mode in a process that crashes. The committed changes stay in the -wal file."""
    process = CONTEXT.Process(target=_crash, args=(str(path), script, filled))
    process.start()
    process.join(60)
    assert process.exitcode == 7
    assert os.path.getsize(f"{path}-wal") > 0
    return path


def _crash(path: str, script: Sequence[str], filled: str) -> None:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA journal_mode = WAL").fetchall()
    for statement in script:
        connection.execute(statement).fetchall()
    for statement, values in FILLING[filled] if filled else ():
        connection.execute(statement, values)
    os._exit(7)


def crash_in_commit(path: Path, table: str) -> Path:
    """Insert rows in journal mode DELETE in a process that crashes in the middle of the commit."""
    process = CONTEXT.Process(target=_crash_in_commit, args=(str(path), table))
    process.start()
    process.join(60)
    assert process.exitcode == 7
    assert os.path.getsize(f"{path}-journal") > 0
    return path


def _crash_in_commit(path: str, table: str) -> None:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA cache_size = 1")
    connection.execute("BEGIN IMMEDIATE")
    connection.executemany(f"INSERT INTO {table} VALUES (?, zeroblob(3000), NULL)", [(str(n),) for n in range(200)])
    os._exit(7)


def rows(path: Path, store: str) -> dict[str, list[tuple[Any, ...]]]:
    """Return all rows of the store's tables."""
    with closing(sqlite3.connect(path)) as connection:
        return {table: connection.execute(f"SELECT * FROM {table} ORDER BY 1").fetchall() for table in TABLES[store]}
