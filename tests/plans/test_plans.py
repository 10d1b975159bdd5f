"""SQLite uses the intended indexes for frequent statements, and does not scan or sort messages."""

import re
import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from qstore import NATIVE, Naming
from qstore.backends.sql import BatchStatement, Statement
from qstore.formats import FORMATS
from qstore.localkv.sqlite import statements as localkv
from qstore.localqueue.sqlite import statements as localqueue
from qstore.transport.sqlite import statements as transport
from tests.support.backends import MOUNTED
from tests.support.reference import ReferenceTransport

pytestmark = pytest.mark.slow


MESSAGES = 3000
NOW = 1_700_000_000

NUMBERS = f"WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < {MESSAGES})"
FILL = {
    "transport": (
        f"""{NUMBERS} INSERT INTO {{messages}} (group_id, event, locked_by, lock_expiry)
        SELECT 'g' || (i % 300), 'e', CASE WHEN i < 100 THEN 'w' END, CASE WHEN i < 100 THEN {NOW} + i END FROM n""",
        f"""INSERT INTO {{groups}} (group_id, priority, last_claimed_at)
        SELECT group_id, min(seq) % 5, {NOW} - min(seq) FROM {{messages}} GROUP BY group_id""",
    ),
    "localqueue": (
        f"""{NUMBERS} INSERT INTO {{messages}} (payload_type, payload_data, enqueued_at, visible_at)
        SELECT 'text', 'p', {NOW} + i, {NOW} + i + CASE WHEN i % 3 = 0 THEN i ELSE 0 END FROM n""",
    ),
    "localkv": (f"{NUMBERS} INSERT INTO {{kv}} (key, value) SELECT printf('k%06d', i), x'00' FROM n",),
}
MODULES: dict[str, Any] = {"transport": transport, "localqueue": localqueue, "localkv": localkv}
# These statements read whole tables intentionally: purges, emptied side tables, and corrections after the clock was set
# back.
SLOW = {
    "transport": {"CORRECT_CLOCK", "REBUILD"},
    "localqueue": {"PURGE", "PURGE_SIDE_TABLES", "REWIND_WATERMARK"},
    "localkv": {"PURGE_EXPIRED"},
}
INTENDED: dict[str, dict[str, set[str]]] = {
    "transport": {
        "NEXT": {"COVERING INDEX", "idx_group_schedule", "INTEGER PRIMARY KEY"},
        "NEEDS_REFRESH": {"idx_group_schedule", "INTEGER PRIMARY KEY"},
        "REFRESH": {"idx_group_schedule", "idx_messages_group", "INTEGER PRIMARY KEY"},
        "ACK_GROUP": {"idx_messages_group"},
    },
    "localqueue": {
        "DUE": {"idx_messages_fresh", "idx_redeliveries", "idx_messages_again", "INTEGER PRIMARY KEY"},
        "NEEDS_REFRESH": {"idx_messages_again"},
        "ADVANCE_WATERMARK": {"idx_messages_again"},
        "FORGET_DELETED": {"idx_redeliveries", "INTEGER PRIMARY KEY"},
    },
    "localkv": {},
}
WRONG = re.compile(r"TEMP B-TREE|AUTOMATIC|BLOOM|SCAN (?!CONSTANT ROW|\(subquery|\(join)\S+")
# The watermark and the subquery `first` have one row. Statements read the first redeliveries in the order of the index,
# and the first two rows of `given_back`. The functions `pragma_schema_version` and `json_each` read no table.
# `n` is the list of values of a batch.
HARMLESS = re.compile(
    r"SCAN \w*(redelivery_watermark|given_back)$|SCAN (first$|pragma_schema_version |json_each )"
    r"|SCAN \w+ USING COVERING INDEX \w*idx_redeliveries$|SCAN (3 CONSTANT ROWS|3-ROW VALUES CLAUSE|n)$"
)
SEEDS = {
    "transport": Statement(
        ReferenceTransport.SELECT.replace("FROM messages", "FROM {messages}").replace("groups g", "{groups} g")
    ),
    "localqueue": Statement("SELECT id FROM {messages} WHERE visible_at <= ? ORDER BY enqueued_at, id LIMIT ?"),
}


@pytest.fixture(params=[NATIVE, MOUNTED], ids=["native", "mounted"])
def naming(request: pytest.FixtureRequest) -> Naming:
    naming: Naming = request.param
    return naming


@pytest.fixture(params=MODULES)
def store(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["stock", "analyzed"])
def filled(request: pytest.FixtureRequest, tmp_path: Path, store: str, naming: Naming) -> Iterator[sqlite3.Connection]:
    """Return a store with 3,000 rows."""
    names = naming.of(store)
    with closing(sqlite3.connect(tmp_path / "store.sqlite", isolation_level=None)) as connection:
        for statement in FORMATS[store].schemas["sqlite"].create(names):
            connection.execute(statement)
        for statement in FILL[store]:
            connection.execute(names.render(statement))
        if request.param == "analyzed":
            connection.execute("ANALYZE")
        yield connection


def hot(store: str) -> dict[str, list[Statement]]:
    every = {
        name: [found] if isinstance(found, Statement) else list(found)
        for name, found in vars(MODULES[store]).items()
        if name.isupper() and not name.startswith("_") and isinstance(found, (Statement, tuple))
    }
    every |= {name: [found[3]] for name, found in vars(MODULES[store]).items() if isinstance(found, BatchStatement)}
    return {name: found for name, found in every.items() if name not in SLOW[store]}


def plan(connection: sqlite3.Connection, statement: Statement, store: str, naming: Naming) -> list[str]:
    sql = f"EXPLAIN QUERY PLAN {naming.of(store).render(statement.text)}"
    needs_v2 = store == "localkv" and re.search(r":version|:until", sql)
    connection.execute("BEGIN")
    if needs_v2:
        connection.execute(naming.of(store).render("ALTER TABLE {kv} ADD COLUMN version TEXT"))
    values: Any = (1,) * sql.count("?") or defaultdict(lambda: 1)
    lines = [row[3] for row in connection.execute(sql, values).fetchall()]
    connection.execute("ROLLBACK")
    return [line.replace(" EXISTS", "") for line in lines]  # newer versions of SQLite mark the steps of such a subquery


def test_frequent_statements_neither_scan_nor_sort(filled: sqlite3.Connection, store: str, naming: Naming) -> None:
    for name, statements in hot(store).items():
        for line in chain.from_iterable(plan(filled, statement, store, naming) for statement in statements):
            assert not WRONG.search(line) or HARMLESS.search(line), f"{name}: {line}"


def test_intended_indexes_are_used(filled: sqlite3.Connection, store: str, naming: Naming) -> None:
    for name, statements in hot(store).items():
        lines = " ".join(chain.from_iterable(plan(filled, statement, store, naming) for statement in statements))
        for index in INTENDED[store].get(name, ()):
            assert index in lines, f"{name}: {lines}"


def test_check_detects_the_scan_in_the_reference_statement(
    filled: sqlite3.Connection, store: str, naming: Naming
) -> None:
    if store == "localkv":
        pytest.skip("this store has no slow statement")
    sql = f"EXPLAIN QUERY PLAN {naming.of(store).render(SEEDS[store].text)}"
    lines = [row[3] for row in filled.execute(sql, (1,) * sql.count("?")).fetchall()]
    assert any(WRONG.search(line) for line in lines)
