"""What the frames and SQL views of a transport read does not depend on the order in which the groups were published."""

import random
from collections import defaultdict
from contextlib import contextmanager
from itertools import count

import pytest
from sqlalchemy import MetaData, text

import qstore
from qstore.explore.sql_views import definitions
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.seeds import seed_of

metadata = MetaData()
stores = qstore.mount(metadata, stores="transport")
MESSAGES, GROUPS = "qstore_transport_messages", "qstore_transport_groups"
EVENT = qstore.Event(kind="placed")

ROWS = 1000
MOST_READS = 50 * ROWS
"""A query that reads the earlier messages for each message needs more than 200 times ROWS."""

STEPS_OF_A_READ = 10
"""About as many instructions does SQLite need for a row."""

ANOTHER_PROGRAMS_FILE = "sqlite without extras"


@pytest.fixture(params=["sqlite", ANOTHER_PROGRAMS_FILE, POSTGRESQL, MYSQL])
def kind(request):
    return request.param


@pytest.fixture
def engine(kind, tmp_path):
    with empty_database(kind.split()[0], tmp_path / "host.sqlite") as engine:
        metadata.create_all(engine)
        yield engine


@contextmanager
def viewed(engine, kind):
    """Yield a connection, and a view on it."""
    if kind == ANOTHER_PROGRAMS_FILE:
        execute(engine, "DROP TABLE qstore_transport_group_schedule")
        execute(engine, "DROP INDEX qstore_transport_idx_messages_group")
        execute(engine, "DROP TABLE IF EXISTS sqlite_stat1")
        engine.dispose()  # a connection keeps the statistics that it has read
    with engine.connect() as connection, qstore.open_view(connection) as view:
        yield connection, view


def publish(engine, groups):
    stores.transport(engine).publish_many([(f"group {group}", EVENT) for group in groups])


def execute(engine, statement, values=None):
    with engine.begin() as connection:
        connection.execute(text(statement), values)


def analyze(engine):
    execute(engine, f"ANALYZE TABLE {MESSAGES}, {GROUPS}" if engine.name == "mysql" else "ANALYZE")


def in_batches(engine):
    publish(engine, [number * 4 // ROWS for number in range(ROWS)])
    analyze(engine)


def with_outdated_statistics(engine):
    publish(engine, [0] * (ROWS // 2))
    analyze(engine)
    publish(engine, range(ROWS // 2))


def with_stuck_heads(engine):
    publish(engine, [number // 2 for number in range(ROWS)])
    execute(engine, f"UPDATE {MESSAGES} SET locked_by = 'other' WHERE seq % 2 = 1")
    analyze(engine)


def reads_of(connection, read):
    """Return about how many rows the database reads during a call."""
    if connection.dialect.name == "sqlite":
        reads = count()
        driver = connection.connection.driver_connection
        driver.set_progress_handler(lambda: next(reads) < 0, STEPS_OF_A_READ)
        read()
        driver.set_progress_handler(None, 0)
        return next(reads)
    before = reads_on_server(connection)
    read()
    return reads_on_server(connection) - before


def reads_on_server(connection):
    if connection.dialect.name == "postgresql":
        return connection.scalar(text("SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"))
    return sum(int(value) for _, value in connection.execute(text("SHOW SESSION STATUS LIKE 'Handler_read%'")))


@pytest.mark.slow
@pytest.mark.parametrize("fill", [in_batches, with_outdated_statistics, with_stuck_heads])
def test_each_message_is_read_a_few_times(engine, kind, fill):
    if engine.name == "mysql" and fill is with_outdated_statistics:
        pytest.skip("stored views have no hints, and InnoDB renews its statistics within seconds")
    fill(engine)
    with viewed(engine, kind) as (connection, view):
        queries = definitions(view.places, [])
        reads = {
            "messages": lambda: view.peek("messages", ROWS),
            "groups": lambda: view.peek("groups", ROWS),
            "view of messages": lambda: connection.execute(text(queries["qstore_messages_view"])).all(),
            "view of groups": lambda: connection.execute(text(queries["qstore_groups_view"])).all(),
        }
        if fill is in_batches:
            reads["explain"] = lambda: view.explain(seq=ROWS)
        for name, read in reads.items():
            assert reads_of(connection, read) < MOST_READS, name


LOCKS = {
    "free": (None, None),
    "expired": ("worker", 1),
    "only an expiry": (None, 4e9),
    "in flight": ("worker", 4e9),
    "delayed": ("__parked__", 4e9),
    "stuck": ("other", None),
}
FREE = ("free", "expired", "only an expiry")


def expected_group(locks):
    """Return the state and the head of a group. `locks`: the name of the lock of each seq."""
    held = [seq for seq, lock in locks.items() if lock in ("in flight", "delayed")]
    free = [seq for seq, lock in locks.items() if lock in FREE]
    if held:
        return "in flight" if "in flight" in locks.values() else "delayed", held[0]
    return ("ready", free[0]) if free else ("stuck", None)


def test_the_states_follow_from_the_locks_of_each_group(engine, kind):
    rng = random.Random(seed_of(1))
    publish(engine, [rng.randrange(80) for _ in range(200)])
    groups = defaultdict(dict)
    with engine.begin() as connection:
        for seq, group in connection.execute(text(f"SELECT seq, group_id FROM {MESSAGES} ORDER BY seq")).all():
            [lock] = rng.choices(list(LOCKS), weights=[4, 1, 1, 1, 1, 3])
            groups[group.decode() if isinstance(group, bytes) else group][seq] = lock
            update = text(f"UPDATE {MESSAGES} SET locked_by = :holder, lock_expiry = :expiry WHERE seq = :seq")
            connection.execute(update, {"holder": LOCKS[lock][0], "expiry": LOCKS[lock][1], "seq": seq})
    with viewed(engine, kind) as (_, view):
        found_groups = {row["group_id"]: row for row in view.peek("groups", ROWS)}
        found_states = {row["seq"]: row["state"] for row in view.peek("messages", ROWS)}
    for group, locks in groups.items():
        state, head = expected_group(locks)
        assert found_groups[group]["state"] == state
        assert found_groups[group]["head"] == head
        assert found_groups[group]["messages"] == len(locks)
        for seq, lock in locks.items():
            if lock in FREE:
                assert found_states[seq] == ("ready" if seq == head else "waiting")
            else:
                assert found_states[seq] == lock
