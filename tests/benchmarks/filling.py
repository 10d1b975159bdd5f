"""Creates large stores quickly. The rows are inserted without triggers and indexes, which are restored afterwards."""

import sqlite3
from contextlib import closing
from pathlib import Path

from qstore import TransportRepository, migrate, open_engine
from tests.benchmarks.raw import EVENT

__all__ = ["filled_transport"]


def numbers(many: int) -> str:
    """Return SQL for a table `n` with the numbers from 0 to many - 1."""
    return f"WITH RECURSIVE n(i) AS (SELECT 0 WHERE {many} > 0 UNION ALL SELECT i + 1 FROM n WHERE i < {many - 1})"


def transport_rows(messages: int, groups: int, parked: int) -> tuple[str, ...]:
    """Return statements that insert free messages, and groups with one delayed message each before them."""
    return (
        f"""{numbers(parked)} INSERT INTO messages (group_id, event, locked_by, lock_expiry)
            SELECT 'p' || i, '{EVENT}', '__parked__', 9e9 + i FROM n""",
        f"{numbers(parked)} INSERT INTO groups (group_id, last_claimed_at) SELECT 'p' || i, 1.0 + i FROM n",
        f"""{numbers(messages)} INSERT INTO messages (group_id, event)
            SELECT 'g' || (i % {groups}), '{EVENT}' FROM n""",
        f"{numbers(groups)} INSERT INTO groups (group_id, last_claimed_at) SELECT 'g' || i, 1e6 + i FROM n",
    )


def filled_transport(path: Path, *, messages: int, groups: int, parked: int = 0) -> Path:
    """Create a transport with free messages, and delayed messages before them."""
    TransportRepository.open(path).close()
    return fill(path, *transport_rows(messages, groups, parked))


def fill(path: Path, *statements: str) -> Path:
    """Execute statements on a store without its triggers and indexes.

    Then restore them, and rebuild the side tables.
    """
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous=NORMAL")  # with OFF, the first measured checkpoint would sync all rows
        connection.execute("PRAGMA cache_size=-200000")
        connection.execute("BEGIN IMMEDIATE")
        own = "SELECT type, name, sql FROM sqlite_master WHERE type IN ('trigger', 'index') AND sql IS NOT NULL"
        aside = connection.execute(own).fetchall()
        for kind, name, _ in aside:
            connection.execute(f"DROP {kind} {name}")
        for statement in statements:
            connection.execute(statement)
        for _, _, sql in aside:
            connection.execute(sql)
        connection.execute("COMMIT")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    engine = open_engine(path)
    migrate.repair(engine)
    engine.dispose()
    return path
