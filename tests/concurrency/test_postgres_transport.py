"""The transport on PostgreSQL under load: messages are delivered in order, and none is lost or repeated.

H30 and H31.
"""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
from sqlalchemy import URL, Engine, create_engine, event
from sqlalchemy.orm import Session

from qstore import StaleLease, StoreBusy, TransportRepository
from qstore.transport.postgresql import claims as claim_statements
from qstore.transport.postgresql import statements
from qstore.transport.postgresql.tidy import tidy
from tests.concurrency.broken_statements import broken
from tests.concurrency.postgres_load import Plan, end_a_session, run_workers
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.conditions import wait_until
from tests.support.marks import exhaustive
from tests.support.postgres_checks import Note, deadlocks, drained, faults, wrong_states
from tests.support.processes import children
from tests.support.seeds import seed_of

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


ISOLATIONS = ("repeatable read", "serializable")


def text_of(url: URL) -> str:
    return url.render_as_string(hide_password=False)


def run_load(url: URL, plan: Plan, *, processes: int = 2, threads: int = 4) -> tuple[list[Note], list[object]]:
    """Run workers in several processes. Return their records, and the wrong group rows that were found meanwhile."""
    random = Random(seed_of(1))
    states: list[object] = []
    notes: list[Note] = []
    calls = [(run_workers, text_of(url), f"process {n}", threads, plan) for n in range(processes)]
    with children(*calls) as running:
        for child in running:
            child.wait_until_ready()
        for child in running:
            child.go()
        for child in running:
            deadline = time.monotonic() + 90
            while not child.pipe.poll(0.2) and time.monotonic() < deadline:
                states += wrong_states(url)
                if plan.killed:
                    end_a_session(url, random)
            notes += child.result()
    states += wrong_states(url)
    return notes + drained(url), states


def claims(notes: list[Note]) -> int:
    return sum(note.what == "held" for note in notes)


@pytest.mark.parametrize("claims_of_each", [160, exhaustive(400)])
def test_eight_workers_on_six_engines_deliver_each_message_once_and_in_order(url: URL, claims_of_each: int) -> None:
    notes, states = run_load(url, Plan(claims=claims_of_each))
    assert faults(notes) == Counter()
    assert states == []
    assert claims(notes) >= 7.5 * claims_of_each
    assert deadlocks(url) == 0


def test_terminated_sessions_and_rolled_back_transactions_lose_and_repeat_nothing(
    url: URL,
) -> None:
    notes, states = run_load(url, Plan(claims=80, joining=0.1, killed=True))
    assert faults(notes) == Counter()
    assert states == []


@pytest.mark.exhaustive_if(isolation="repeatable read")
@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_default_isolation_level_of_the_database_does_not_matter(url: URL, isolation: str) -> None:
    with postgres.connect(url) as connection:
        connection.execute(f"ALTER DATABASE {url.database} SET default_transaction_isolation = '{isolation}'".encode())
    notes, states = run_load(url, Plan(claims=30, joining=0.05))
    assert faults(notes) == Counter()
    assert states == []


def test_isolation_level_of_the_applications_engine_does_not_matter(url: URL) -> None:
    notes, states = run_load(url, Plan(claims=30, joining=0.05, isolation="SERIALIZABLE"))
    assert faults(notes) == Counter()
    assert states == []


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [
        ("CLAIMS", "WHEN g.until >= (SELECT now FROM t)", "WHEN false"),
        ("PUBLISH", "SELECT group_id FROM m ON CONFLICT", "SELECT group_id FROM m WHERE false ON CONFLICT"),
        ("ACK", "AND g.until = CAST(:lock_expiry AS double precision)", "AND CAST(:lock_expiry AS float8) > 0"),
    ],
)
def test_load_detects_a_wrong_statement(
    url: URL, monkeypatch: pytest.MonkeyPatch, name: str, right: str, wrong: str
) -> None:
    broken(monkeypatch, claim_statements if name == "CLAIMS" else statements, name, right, wrong)
    notes = run_workers(lambda: None, text_of(url), "wrong", 6, Plan(claims=20, groups=2))
    assert faults(notes) or wrong_states(url)


@pytest.mark.parametrize("method", ["publish", "publish_many"])
def test_publish_with_a_new_priority_is_not_lost_while_its_group_is_filled_and_emptied(url: URL, method: str) -> None:
    others, engine = create_engine(url), create_engine(url)
    transport: TransportRepository[str] = TransportRepository(others, event_type=str, naming=MOUNTED)

    def remove_message() -> None:
        lease = transport.claim("w", 60)
        assert lease is not None
        with Session(others) as session:  # otherwise, the ack could delete the group
            transport.within(session).ack(lease)
            session.commit()

    transport.publish("g", "first", priority=1)
    remove_message()
    steps = ["publish", "ack"]

    @event.listens_for(engine, "before_cursor_execute")
    def use_the_group(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if statement.startswith("BEGIN"):
            assert steps.pop(0) == "publish"
            transport.publish("g", "second", priority=1)
        elif steps == ["ack"] and "INSERT INTO" in statement:
            steps.clear()
            remove_message()

    publisher: TransportRepository[str] = TransportRepository(engine, event_type=str, naming=MOUNTED)
    if method == "publish":
        publisher.publish("g", "third", priority=2)
    else:
        assert len(publisher.publish_many([("g", "third", 2)])) == 1
    assert steps == []
    lease = transport.claim("w", 60, min_priority=2)
    assert lease is not None
    assert lease.event == "third"
    engine.dispose()
    others.dispose()


def test_extend_of_an_old_lease_is_stale_if_another_worker_claims_the_message_meanwhile(url: URL) -> None:
    others, engine = create_engine(url), create_engine(url)
    transport: TransportRepository[str] = TransportRepository(others, event_type=str, naming=MOUNTED)
    transport.publish_many([("g", "first"), ("g", "second")])
    first = transport.claim("a", 60)
    assert first is not None
    transport.dead_letter(first)
    old = transport.claim("a", 1e-6)
    assert old is not None
    transport.redrive()
    first = transport.claim("b", 60)
    claimed = []

    @event.listens_for(engine, "before_cursor_execute")
    def claim_again(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if statement.strip().startswith("SELECT head"):
            assert first is not None
            transport.ack(first)
            claimed.append(transport.claim("b", 60))

    worker: TransportRepository[str] = TransportRepository(engine, event_type=str, naming=MOUNTED)
    with pytest.raises(StaleLease, match="leased to 'b'"):
        worker.extend(old)
    assert [lease and lease.seq for lease in claimed] == [old.seq]
    engine.dispose()
    others.dispose()


def test_publish_fails_if_a_trigger_discards_the_message(url: URL) -> None:
    with postgres.connect(url) as connection:
        connection.execute("CREATE FUNCTION discard() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
        table = MOUNTED.of("transport")["messages"]
        connection.execute(f"CREATE TRIGGER discard BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION discard()")
    engine = create_engine(url)
    transport: TransportRepository[str] = TransportRepository(engine, event_type=str, naming=MOUNTED)
    with pytest.raises(StoreBusy, match="trigger"):
        transport.publish("g", "event")
    engine.dispose()


def test_redrive_of_many_messages_keeps_their_groups_while_another_worker_deletes_empty_groups(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.transport.postgresql.operations.MAX_LOCKS", 1)
    transport: TransportRepository[str] = TransportRepository(engine, event_type=str, naming=MOUNTED)
    transport.publish_many([("g", "first"), ("h", "second")])
    for lease in transport.claim_many("w", 2):
        transport.dead_letter(lease)
    with Session(engine) as session:
        assert transport.within(session).redrive() == 2
        transport._database.write(tidy)
        session.commit()
    assert [lease.event for lease in transport.claim_many("w", 2)] == ["first", "second"]


@pytest.mark.parametrize("is_owner", [True, False])
def test_workers_sometimes_vacuum_the_groups(url: URL, monkeypatch: pytest.MonkeyPatch, is_owner: bool) -> None:
    """Otherwise each claim would read the index entries of all groups that were claimed since the last autovacuum."""
    monkeypatch.setattr("qstore.transport.postgresql.tidy.random.random", lambda: 0.0)
    with postgres.connect(url) as connection:
        if not is_owner:
            role = f"worker_{url.database}"
            connection.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'p'".encode())
            for rights in ("SELECT, INSERT, UPDATE, DELETE ON ALL TABLES", "USAGE ON ALL SEQUENCES"):
                connection.execute(f"GRANT {rights} IN SCHEMA public TO {role}".encode())
            url = url.set(username=role, password="p")
        engine = create_engine(url)
        transport = TransportRepository(engine, event_type=str, naming=MOUNTED)
        transport.publish("g", "event")
        lease = transport.claim("worker")
        assert lease is not None
        transport.ack(lease)
        engine.dispose()
        count = f"SELECT pg_stat_get_vacuum_count('{MOUNTED.of('transport')['groups']}'::regclass)".encode()
        wait_until(lambda: not is_owner or connection.execute(count).fetchone() != (0,))  # PostgreSQL 14 counts late
    assert "permission denied to vacuum" not in postgres.logged()


def test_simultaneous_claims_find_a_message_each_while_delays_end(engine: Engine) -> None:
    """One of them makes the delayed messages available. The others must not take that for an empty queue."""
    transport: TransportRepository[str] = TransportRepository(engine, event_type=str, naming=MOUNTED)
    with ThreadPoolExecutor(4) as threads:
        for turn in range(40):
            transport.publish_many([(f"{turn} {number}", "event") for number in range(12)])
            for lease in transport.claim_many("w", 12):
                transport.nack(lease, delay=0.002)
            time.sleep(0.004)
            leases = list(threads.map(transport.claim, "abcd"))
            assert None not in leases
            transport.ack_many([lease for lease in leases if lease])
            transport.ack_many(transport.claim_many("w", 12))
