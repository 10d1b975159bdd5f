"""The baseline: the statements of the reference implementation with plain sqlite3, on one connection.

They are the same as in `tests.support.reference`, without the code that lets tests interrupt them.
"""

import sqlite3
import time
from pathlib import Path

from tests.support.reference import ReferenceLocalKv, ReferenceLocalQueue, ReferenceTransport

__all__ = ["EVENT", "RawKv", "RawQueue", "RawTransport", "connected"]

EVENT = '{"id":"0123456789abcdef0123456789abcdef","kind":"placed","data":{"total":40,"customer":"anna"}}'


def connected(path: Path, durability: str = "full") -> sqlite3.Connection:
    """Open a connection as the reference implementation does."""
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    connection.execute("PRAGMA busy_timeout=5000")
    connection.execute("PRAGMA journal_mode=WAL").fetchall()
    connection.execute(f"PRAGMA synchronous={durability}")
    return connection


class _Raw:
    DDL: tuple[str, ...]

    def __init__(self, path: Path, durability: str = "full") -> None:
        self.connection = connected(path, durability)
        for statement in self.DDL:
            self.connection.execute(statement)

    def close(self) -> None:
        """Close the connection."""
        self.connection.close()


class RawTransport(_Raw):
    """The transport. A publish commits twice, as in the reference implementation."""

    DDL = ReferenceTransport.DDL

    def publish(self, group_id: str, event: str) -> None:
        self.connection.execute("INSERT INTO messages (group_id, event) VALUES (?, ?)", (group_id, event))
        self.connection.execute("INSERT OR IGNORE INTO groups (group_id, priority) VALUES (?, ?)", (group_id, 0))


class RawKv(_Raw):
    """The key-value store."""

    DDL = ReferenceLocalKv.DDL

    def put(self, key: str, value: bytes) -> None:
        self.connection.execute(
            "INSERT INTO kv (key, value, expires_at) VALUES (?, ?, ?)"
            " ON CONFLICT(key) DO UPDATE SET value = excluded.value, expires_at = excluded.expires_at",
            (key, value, None),
        )


class RawQueue(_Raw):
    """The queue."""

    DDL = ReferenceLocalQueue.DDL

    def send(self, payload: str) -> None:
        now = int(time.time() * 1000)
        self.connection.execute(
            "INSERT INTO messages (payload_type, payload_data, enqueued_at, visible_at, attempt)"
            " VALUES (?, ?, ?, ?, 0)",
            ("text", payload, now, now),
        )
