"""Databases that look like a store, but are not the expected one."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.reference_files import crash, run, statements

__all__ = ["FOREIGN", "Foreign", "changed", "in_state"]


@dataclass(frozen=True)
class Foreign:
    """`found` are words that the error must contain."""

    store: str
    script: Sequence[str]
    found: str
    supported: str | None = None
    """What the error names as supported, if not the markers of the store."""


def in_state(path: Path, foreign: Foreign, state: str) -> Path:
    """Create the foreign file in a journal mode, or as a crashed process leaves it."""
    if not state.startswith("crashed"):
        return run(path, *foreign.script, journal_mode=state)
    crash(path, *foreign.script)
    if state == "crashed, no -shm":  # as after copying only the database and its WAL
        Path(f"{path}-shm").unlink()
    return path


def changed(store: str, old: str, new: str) -> list[str]:
    """Return the DDL of the reference implementation with one change."""
    script = statements(store)
    done = [each.replace(old, new) for each in script]
    assert done != script
    return done


FOREIGN: dict[str, Foreign] = {
    "a later format": Foreign("localkv", changed("localkv", "localkv.v1", "localkv.v3"), "localkv.v3"),
    "a marker of other columns": Foreign(
        "localkv", changed("localkv", "localkv.v1", "localkv.v2"), "localkv.v2", supported="localkv.v1"
    ),
    "a later format of the queue": Foreign(
        "localqueue", changed("localqueue", "localqueue.v1", "localqueue.v2"), "localqueue.v2"
    ),
    "a later format with nothing but its meta": Foreign(
        "localkv", changed("localkv", "localkv.v1", "localkv.v3")[:2], "localkv.v3"
    ),
    "a marker in capitals": Foreign("localkv", changed("localkv", "localkv.v1", "LOCALKV.V1"), "LOCALKV.V1"),
    "a marker with a space": Foreign("localkv", changed("localkv", "localkv.v1", "localkv.v1 "), "localkv.v1 "),
    "an empty marker": Foreign("localkv", changed("localkv", "'localkv.v1'", "''"), ""),
    "a marker of bytes": Foreign("localkv", changed("localkv", "'localkv.v1'", "x'6c6f63616c6b762e7631'"), "b'"),
    "a queue opened as a key-value store": Foreign("localkv", statements("localqueue"), "localqueue.v1"),
    "a queue opened as a transport": Foreign("transport", statements("localqueue"), "localqueue.v1"),
    "a key-value store opened as a queue": Foreign("localqueue", statements("localkv"), "localkv.v1"),
    "a key-value store opened as a transport": Foreign("transport", statements("localkv"), "localkv.v1"),
    "a transport opened as a key-value store": Foreign("localkv", statements("transport"), "groups"),
    "a transport opened as a queue": Foreign("localqueue", statements("transport"), "seq"),
    "another application's messages": Foreign(
        "transport", ["CREATE TABLE messages (id INTEGER PRIMARY KEY, body TEXT)"], "body"
    ),
    "another application's messages in the queue's place": Foreign(
        "localqueue", ["CREATE TABLE messages (id INTEGER PRIMARY KEY, body TEXT)"], "body"
    ),
    "another application's messages under a name in capitals": Foreign(
        "transport", ["CREATE TABLE Messages (id INTEGER PRIMARY KEY, body TEXT)"], "body"
    ),
    "another application's groups": Foreign("transport", ["CREATE TABLE groups (id INTEGER PRIMARY KEY)"], "id"),
    "another application's meta": Foreign("localkv", ["CREATE TABLE meta (id INTEGER PRIMARY KEY, v TEXT)"], "id"),
    "another application's tables": Foreign("localkv", ["CREATE TABLE orders (id INTEGER PRIMARY KEY)"], "orders"),
    "another application's view": Foreign("transport", ["CREATE VIEW report AS SELECT 1 AS one"], "report"),
    "a column missing": Foreign("transport", changed("transport", "  locked_by    TEXT,", "  "), "lock_expiry"),
    "a column more": Foreign(
        "localkv", changed("localkv", "expires_at INTEGER", "extra TEXT, expires_at INTEGER"), "extra"
    ),
    "a generated column more": Foreign(
        "localkv", changed("localkv", "expires_at INTEGER", "size INT AS (length(value)), expires_at INTEGER"), "size"
    ),
    "a column of another name": Foreign("localqueue", changed("localqueue", "visible_at", "due_at"), "due_at"),
    "a view in the place of a table": Foreign(
        "localkv",
        [
            *statements("localkv")[:2],
            "CREATE TABLE entries (key TEXT PRIMARY KEY, value BLOB NOT NULL, expires_at INTEGER)",
            "CREATE VIEW kv AS SELECT key, value, expires_at FROM entries",
        ],
        "view kv",
    ),
    "a view in the place of meta": Foreign(
        "localkv", ["CREATE VIEW meta AS SELECT 'format' AS key, 'localkv.v1' AS value"], "view meta"
    ),
}
