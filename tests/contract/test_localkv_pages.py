"""Pages of localkv equal the results of OFFSET, even if keys change between two pages."""

import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from qstore import LocalKvRepository
from qstore.localkv.sqlite import operations as localkv_on_sqlite
from qstore.localkv.tokens import make_cursor
from tests.support import histories
from tests.support.backends import ManualClock
from tests.support.made_files import made
from tests.support.twins import on_engine

PLAIN = """
SELECT key, CAST(value AS BLOB) FROM kv
WHERE key >= ? AND key < ? AND (expires_at IS NULL OR expires_at > ?) ORDER BY key LIMIT ? OFFSET ?"""
BEGINNINGS = ("a", "ab", "b", "c/", "é", "\U0010ffff", "\ud7ff")
ENDS = ("", "1", "2", "a", "é", "\uffff", "\U0010ffff", "%", "_", "A")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "localkv.sqlite"
    path.write_bytes(made("localkv").read_bytes())
    return path


@pytest.mark.slow
def test_each_page_equals_a_plain_offset_query_in_random_histories(path: Path, clock: ManualClock) -> None:
    with on_engine("sync", "localkv", path, clock=clock) as (kv, engine):
        with engine.connect() as ours, closing(sqlite3.connect(path, isolation_level=None)) as theirs:
            theirs.execute("PRAGMA synchronous = OFF")
            hits = sum(_history(seed, kv, ours, theirs, clock) for seed in histories.chosen(60))
        assert hits > 100


def _history(seed: int, kv: LocalKvRepository, ours: Any, theirs: sqlite3.Connection, clock: ManualClock) -> int:
    steps: list[str] = []
    with histories.replayable(seed, steps) as random:
        clock.now = 1000.0
        theirs.execute("DELETE FROM kv")
        cursor: tuple[str, int] = ("", 0)
        compared = 0
        for _ in range(80):
            if random.random() < 0.45:
                _change(random, kv, ours, theirs, clock, steps)
                continue
            prefix, offset = random.choice(
                (cursor, cursor, cursor, (random.choice(("", *BEGINNINGS)), 0), (cursor[0], random.randrange(40)))
            )
            limit = random.choice((1, 2, 3, 7, 50))
            found = kv.scan_prefix(prefix, limit=limit, cursor=str(offset))
            steps.append(f"scan_prefix({prefix!r}, limit={limit}, cursor={offset})")
            values = (prefix, localkv_on_sqlite._end(prefix), round(clock.now * 1000), limit + 1, offset)
            expected = theirs.execute(PLAIN, values).fetchall()
            assert found.items == expected[:limit]
            has_more = len(expected) > limit
            assert found.next_cursor == (make_cursor(prefix, found.items[-1][0].encode()) if has_more else None)
            compared += offset > 0
            cursor = (prefix, offset + limit if has_more else 0)
        return compared


def _change(
    random: Random, kv: LocalKvRepository, ours: Any, theirs: sqlite3.Connection, clock: ManualClock, steps: list[str]
) -> None:
    now = round(clock.now * 1000)
    key = random.choice(BEGINNINGS) + random.choice(ENDS) + str(random.randrange(12))
    expiries = (None, None, None, now, now + 1, now + 5, now + 50, now - 1, 0, "abc", b"z", now + 0.5, 2**63 - 1)
    put = "INSERT INTO kv VALUES (?, x'00', ?) ON CONFLICT (key) DO UPDATE SET expires_at = excluded.expires_at"
    what = random.choice(("put", "theirs", "theirs", "delete", "purge", "undone", "clock", "clock", "vacuum"))
    steps.append(f"{what} {key!r}")
    match what:
        case "put":
            kv.put(key, b"v", ttl=random.choice((None, None, 0, 0.001, 0.05)))
        case "theirs":
            for number in range(random.choice((1, 1, 20))):
                theirs.execute(put, (f"{key}{number}", random.choice(expiries)))
        case "delete":
            kv.delete(key)
        case "purge":
            kv.purge_expired()
        case "undone":
            with ours.begin() as transaction:
                LocalKvRepository(ours).put(key, b"undone")
                transaction.rollback()
        case "clock":
            clock.advance(random.choice((0, 1, 1, 5, 50, -1, -5, -50)) / 1000)
        case _:
            theirs.execute("VACUUM" if random.random() < 0.1 else "PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
