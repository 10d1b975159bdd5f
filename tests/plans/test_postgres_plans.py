"""With 100,000 rows on PostgreSQL, frequent statements read few rows, also if their plan was cached earlier."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from qstore.backends.sql import Statement
from qstore.localkv.interface import NO_END
from qstore.localkv.postgresql import statements as kv
from qstore.localqueue.postgresql import statements as queue
from qstore.localqueue.postgresql.statements import ACK as QUEUE_ACK
from qstore.transport.postgresql import claims, leases, tidy
from qstore.transport.postgresql import statements as transport
from tests.plans.postgres_plans import described, explained, nodes, prepare
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.marks import exhaustive_except

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


ROWS = 100_000
BATCH = 1000
"""The maximum number of rows that a node of a plan may read. A claim checks as many expired leases in one batch."""
JIT_ABOVE = 100_000
"""The server's default for `jit_above_cost`.

Compiling a more expensive plan takes longer than running the statement.
"""

FILL = {
    "transport": """
INSERT INTO {groups} (group_id, last_claimed_at, priority, head)
  SELECT 'ready ' || i, 0, i % 5, i FROM generate_series(ROWS + 1, 2 * ROWS) AS i;
INSERT INTO {groups} (group_id, last_claimed_at, priority, head, holder, until, parked_until)
  SELECT 'parked ' || i, 0, i % 5, i, '__parked__', 1e11 + i, 1e11 + i FROM generate_series(1, ROWS) AS i;
INSERT INTO {group_ids} SELECT group_id FROM {groups};
INSERT INTO {messages} (seq, group_id, event, locked_by, lock_expiry, has_group)
  SELECT head, group_id, '{{}}', holder, until, true FROM {groups};
UPDATE {groups} SET holder = 'w', until = 1e11 WHERE group_id = 'ready ' || ROWS + 7;
UPDATE {messages} SET locked_by = 'w', lock_expiry = 1e11 WHERE group_id = 'ready ' || ROWS + 7;
SELECT setval(pg_get_serial_sequence('{messages}', 'seq'), 2 * ROWS)""",
    "localqueue": """
INSERT INTO {messages} (payload_type, payload_data, enqueued_at, visible_at, attempt, receipt_handle, ready)
  SELECT 'text', 'p', i, 99999999999999, 1, 'r' || i, false FROM generate_series(1, ROWS) AS i;
INSERT INTO {messages} (payload_type, payload_data, enqueued_at, visible_at)
  SELECT 'text', 'p', i, i FROM generate_series(ROWS + 1, 2 * ROWS) AS i""",
    "localkv": """
INSERT INTO {kv} SELECT 'key ' || lpad(i::text, 7, '0'), 'v', CASE WHEN i % 10 = 0 THEN 9999999999999 END
  FROM generate_series(1, ROWS) AS i""",
}

LEASE = {"group_id": f"ready {ROWS + 7}", "seq": ROWS + 7, "worker_id": "w", "lock_expiry": 1e11}
CLAIM = {"worker_id": "w", "visibility": 30.0, "anyway": False}
TWO = {"group_ids": ["parked 8", f"ready {ROWS + 7}"]}
TWO_PRIORITIES = TWO | {"priorities": [0, 0]}
TWO_MESSAGES = TWO_PRIORITIES | {"message_groups": TWO["group_ids"], "events": ["", ""]}
HOT: dict[str, tuple[str, Statement, dict[str, Any]]] = {
    "claim": ("transport", claims.CLAIMS[0], CLAIM),
    "claim with a floor": ("transport", claims.CLAIMS[3], CLAIM),
    "claim beside an open transaction": ("transport", claims.claim_statement(1, 0, skip_locked_due=True), CLAIM),
    "claim ten": ("transport", claims.claim_statement(10, 0), CLAIM),
    "claim 40": ("transport", claims.claim_statement(40, 0), CLAIM),
    "claim ten with a floor": ("transport", claims.claim_statement(10, 3), CLAIM),
    "make nothing available": ("transport", claims.MAKE_AVAILABLE, {"max_groups": 1000, "min_priority": 0}),
    "make one group available": ("transport", claims.MAKE_AVAILABLE, {"max_groups": 1000, "min_priority": 0}),
    "correct one time": ("transport", claims.MAKE_AVAILABLE, {"max_groups": 1000, "min_priority": 0}),
    "lock two groups": ("transport", transport.LOCK_GROUPS, TWO_PRIORITIES),
    "set two priorities": ("transport", transport.SET_PRIORITIES, TWO_PRIORITIES),
    "publish to two": ("transport", transport.PUBLISH_MANY, TWO_MESSAGES),
    "publish to a new group": ("transport", transport.PUBLISH, {"group_id": "new", "event": "{}", "priority": 0}),
    "publish to a group": ("transport", transport.PUBLISH, {"group_id": "parked 9", "event": "{}", "priority": 0}),
    "ack": ("transport", transport.ACK, LEASE),
    "ack two": ("transport", transport.ACK_MANY, {f"{name}s": [value] * 2 for name, value in LEASE.items()}),
    "ack a claim": ("transport", transport.ACK_SAME_LEASE, LEASE | TWO | {"seqs": [7, ROWS + 7]}),
    "extend": ("transport", transport.UPDATE_LEASE, LEASE | {"new_holder": "w", "hold": 30.0, "attempts": None}),
    "give back": (
        "transport",
        transport.GIVE_BACK_MANY,
        {f"{name}s": [value] for name, value in LEASE.items()} | {"lock_expiries": [1e11], "expired": []},
    ),
    "holders": ("transport", leases.HOLDERS, {"seqs": [7, 8]}),
    "find a group": ("transport", leases.FIND_GROUP, {"group_id": "parked 9"}),
    "add missing groups": ("transport", tidy.ADD_MISSING, TWO),
    "mark messages": ("transport", tidy.MARK_MESSAGES, TWO),
    "delete empty groups": ("transport", tidy.DELETE_EMPTY, TWO),
    "delete ids": ("transport", tidy.DELETE_IDS, TWO),
    "receive 1": ("localqueue", queue.RECEIVE, {"max_messages": 1, "visibility_timeout": 30_000}),
    "receive 10": ("localqueue", queue.RECEIVE, {"max_messages": 10, "visibility_timeout": 30_000}),
    "tidy the queue": ("localqueue", queue.RELEASE_EXPIRED, {}),
    "tidy one message": ("localqueue", queue.RELEASE_EXPIRED, {}),
    "receive a message whose visibility timeout has expired": (
        "localqueue",
        queue.RECEIVE_LAPSED,
        {"max_messages": 1, "visibility_timeout": 30_000},
    ),
    "lock a message": ("localqueue", queue.LOCK, {"id": 7}),
    "send two": (
        "localqueue",
        queue.SEND_MANY,
        {"payload_types": ["text", "text"], "payload_datas": ["p", "q"], "delay": 0},
    ),
    "ack of the queue": ("localqueue", QUEUE_ACK, {"id": 7, "receipt": "r7"}),
    "give back to the queue": (
        "localqueue",
        queue.GIVE_BACK_MANY,
        {"ids": [7, 8], "receipts": ["r7", "r8"], "attempts": [1, 1], "expired": [8]},
    ),
    "nack of the queue": ("localqueue", queue.HIDE, {"id": 7, "receipt": "r7", "hidden": 0, "is_nack": True}),
    "send": ("localqueue", queue.SEND, {"payload_type": "text", "payload_data": "p", "delay": 0}),
    "get": ("localkv", kv.GET, {"key": "key 0050000"}),
    "get an entry": ("localkv", kv.GET_ENTRY, {"key": "key 0050000"}),
    "find the format": ("localkv", kv.HAS_VERSIONS, {}),
    "put": ("localkv", kv.PUT[0], {"key": "key 0050000", "value": b"v", "ttl": 5}),
    "put if absent": ("localkv", kv.PUT_IF_ABSENT[0], {"key": "key 0050010", "value": b"v", "ttl": None}),
    "put two": ("localkv", kv.PUT_MANY[0], {"keys": ["key 0050000", "new"], "values": [b"v", b"w"], "ttl": 5}),
    "sweep": ("localkv", kv.SWEEP, {"limit": 256}),
    "purge a batch": ("localkv", kv.PURGE_BATCH, {"limit": 256}),
    "delete expired": ("localkv", kv.DELETE_EXPIRED, {"key": "key 0050000"}),
    "scan a page": ("localkv", kv.SCAN, {"prefix": "key 00", "end": "key 01", "offset": 0, "limit": 20}),
    "scan a rare prefix": ("localkv", kv.SCAN, {"prefix": "key 00500", "end": "key 00501", "offset": 0, "limit": 500}),
    "scan everything": ("localkv", kv.SCAN, {"prefix": "", "end": NO_END, "offset": 0, "limit": 20}),
    "scan by key": ("localkv", kv.SCAN_AFTER, {"after": "key 0050000", "end": "l", "limit": 20}),
}


LAPSED = {
    "make one group available": "UPDATE {groups} SET parked_until = 1 WHERE group_id = 'parked 5'",
    "correct one time": f"UPDATE {{groups}} SET last_claimed_at = 1e11 WHERE group_id = 'ready {ROWS + 9}'",
    "tidy one message": "UPDATE {messages} SET visible_at = 1 WHERE id = 5",
}
"""Changes before some of the statements, so that they find something."""


CACHED = ["with empty tables", "with 50 rows", "after a vacuum of emptied tables", "with all rows"]
"""When the server made the plans."""


@pytest.fixture(scope="module", params=exhaustive_except(["with empty tables", "with all rows"], CACHED))
def filled(request: pytest.FixtureRequest) -> Iterator[psycopg.Connection[Any]]:
    """Fill all stores with 100,000 available rows, and 100,000 unavailable rows before them.

    The statements are prepared as drivers do it, and executed often enough that the server caches a generic plan.
    """
    url = postgres.database()
    with postgres.connect(url) as connection:
        connection.execute("SET synchronous_commit = off")
        for store, tables in {
            "transport": ("messages", "groups", "group_ids"),
            "localqueue": ("messages",),
            "localkv": ("kv",),
        }.items():
            for table in tables:
                name = MOUNTED.of(store)[table]
                connection.execute(f"ALTER TABLE {name} SET (autovacuum_enabled = off)".encode())
        if request.param == "with all rows":
            fill(connection, ROWS)
            connection.execute("ANALYZE")
        elif request.param != "with empty tables":
            fill(connection, 25)
        if request.param == "after a vacuum of emptied tables":
            empty(connection)
            connection.execute("VACUUM (TRUNCATE false)")
            connection.execute("SET enable_seqscan = off")  # as in a store that was opened by URL
        for number, (store, statement, binds) in enumerate(HOT.values()):
            prepare(connection, f"statement_{number}", store, statement, binds)
        if request.param != "with all rows":
            empty(connection)
            fill(connection, ROWS)
        yield connection


def empty(connection: psycopg.Connection[Any]) -> None:
    for table in ("{groups}", "{messages}", "{group_ids}"):
        connection.execute(MOUNTED.of("transport").render(f"DELETE FROM {table}").encode())
    connection.execute(MOUNTED.of("localqueue").render("DELETE FROM {messages}").encode())
    connection.execute(MOUNTED.of("localkv").render("DELETE FROM {kv}").encode())


def fill(connection: psycopg.Connection[Any], rows: int) -> None:
    for store, statements in FILL.items():
        for statement in MOUNTED.of(store).render(statements).replace("ROWS", str(rows)).split(";"):
            connection.execute(statement.encode())


def explained_hot(connection: psycopg.Connection[Any], name: str) -> Any:
    store, statement, binds = HOT[name]
    before = MOUNTED.of(store).render(LAPSED.get(name, ""))
    return explained(connection, f"statement_{[*HOT].index(name)}", statement, binds, before)


def too_much(plan: dict[str, Any]) -> list[str]:
    """Return the nodes of a plan that read more rows than a batch."""
    return [
        described(node)
        for node in nodes(plan)
        if (node["Actual Rows"] + node.get("Rows Removed by Filter", 0)) * node["Actual Loops"] > BATCH
    ]


@pytest.mark.parametrize("name", HOT)
def test_frequent_statement_reads_and_sorts_few_rows(filled: psycopg.Connection[Any], name: str) -> None:
    assert too_much(explained_hot(filled, name)) == []


BATCHES = [name for name, (_, _, binds) in HOT.items() if any(isinstance(value, list) for value in binds.values())]
BATCHES.remove("mark messages")  # a part of `tidy`, for at most 500 groups


@pytest.mark.parametrize("name", BATCHES)
def test_batch_compares_no_row_with_all_its_values(filled: psycopg.Connection[Any], name: str) -> None:
    """The time would grow with the square of the number of messages. A hash table or an index avoids it."""
    filters = [node.get("Filter", "") for node in nodes(explained_hot(filled, name))]
    assert [each for each in filters if "= ANY" in each] == []


@pytest.mark.parametrize("name", ["claim", "claim with a floor", "publish to a group", "ack", "receive 10", "get"])
def test_plan_of_frequent_statement_is_too_cheap_for_jit(filled: psycopg.Connection[Any], name: str) -> None:
    assert explained_hot(filled, name)["Total Cost"] < JIT_ABOVE


@pytest.mark.exhaustive_if(filled="with empty tables")
@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [
        ("claim", "ORDER BY g.last_claimed_at, g.head", "ORDER BY g.head"),
        ("receive 10", "m.ready AND", "m.attempt = 0 AND"),
        ("get", "WHERE key =", "WHERE upper(key) ="),
    ],
)
def test_check_detects_a_statement_that_reads_all_rows(
    filled: psycopg.Connection[Any], name: str, right: str, wrong: str
) -> None:
    store, statement, binds = HOT[name]
    assert right in statement.text
    broken = Statement(statement.text.replace(right, wrong))
    prepare(filled, "broken", store, broken, binds)
    found = too_much(explained(filled, "broken", broken, binds))
    filled.execute("DEALLOCATE broken")
    assert found != []
