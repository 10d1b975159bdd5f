"""On PostgreSQL, delays end while several workers look for messages. No worker takes that for an empty store."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event
from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session

from qstore import LocalQueueRepository, TransportRepository
from qstore.backends.database.transaction import StoreContext
from qstore.backends.postgresql.transaction import PostgreSQLTransaction
from qstore.localqueue.postgresql.statements import RELEASE_EXPIRED
from qstore.transport.postgresql.claims import MAKE_AVAILABLE
from tests.support import postgres
from tests.support.backends import MOUNTED, ManualClock

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


class Transport:
    """A transport with one message in each group."""

    def __init__(self, engine: Engine) -> None:
        self.repository: Any = TransportRepository(engine, event_type=str, naming=MOUNTED)

    def add_delayed(self, delays: list[float]) -> None:
        self.repository.publish_many([(f"group {number}", "event") for number in range(len(delays))])
        for lease, delay in zip(self.repository.claim_many("w", len(delays)), delays, strict=True):
            self.repository.nack(lease, delay)

    def take(self, count: int) -> list[int]:
        return [lease.seq for lease in self.repository.claim_many("w", count)]

    def make_available(self, session: Session) -> None:
        """Do what a worker does when delays have ended. The session keeps the locks, as a slow commit would."""
        transaction(session, "transport").change(MAKE_AVAILABLE, max_groups=1000, min_priority=0)


class Queue:
    """A queue with the same methods."""

    def __init__(self, engine: Engine) -> None:
        self.repository: Any = LocalQueueRepository(engine, naming=MOUNTED)

    def add_delayed(self, delays: list[float]) -> None:
        for delay in delays:
            self.repository.send("payload", delay=delay)

    def take(self, count: int) -> list[int]:
        return [message.id for message in self.repository.receive(count)]

    def make_available(self, session: Session) -> None:
        transaction(session, "localqueue").change(RELEASE_EXPIRED)


Store = Transport | Queue


@pytest.fixture(params=[Transport, Queue])
def store(request: pytest.FixtureRequest, engine: Engine, server_clock: ManualClock) -> Any:
    return request.param(engine)


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as executor:
        yield executor


def transaction(session: Session, store: str) -> PostgreSQLTransaction:
    return PostgreSQLTransaction(session.connection(), StoreContext(MOUNTED, store, None), is_own=True)


def wait_until_blocked(engine: Engine, call: Future[Any]) -> None:
    blocked = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with postgres.connect(engine.url) as server:
        while not server.execute(blocked.encode()).fetchone():
            assert not call.done(), f"the call has not waited, and returned {call.result()}"
            time.sleep(0.005)


def test_worker_finds_messages_that_another_one_is_making_available(
    store: Store, engine: Engine, server_clock: ManualClock, threads: ThreadPoolExecutor
) -> None:
    store.add_delayed([1, 1])
    server_clock.advance(2)
    with Session(engine) as other:
        store.make_available(other)
        taking = threads.submit(store.take, 2)
        wait_until_blocked(engine, taking)
        other.commit()
    assert taking.result(60) == [1, 2]


def test_worker_that_has_waited_finds_a_later_message_if_the_earlier_one_is_gone(
    store: Store, engine: Engine, server_clock: ManualClock, threads: ThreadPoolExecutor
) -> None:
    store.add_delayed([1, 3])
    server_clock.advance(2)
    with Session(engine) as first, Session(engine) as third:
        interfered = Event()

        def interfere() -> None:
            """After the worker has waited, message 1 is removed, and a third worker locks message 2."""
            assert store.repository.delete(1)
            store.make_available(third)
            interfered.set()

        steps: list[Callable[[], None]] = []
        event.listen(engine, "before_cursor_execute", lambda *_: steps and steps.pop()())
        store.make_available(first)
        server_clock.advance(2)
        taking = threads.submit(store.take, 1)
        wait_until_blocked(engine, taking)
        steps.append(interfere)
        first.commit()
        assert interfered.wait(60)
        wait_until_blocked(engine, taking)
        third.commit()
        assert taking.result(60) == [2]


def test_worker_that_has_waited_for_another_one_hides_at_most_one_message(
    store: Store, engine: Engine, server_clock: ManualClock, threads: ThreadPoolExecutor
) -> None:
    store.add_delayed([1] * 10)
    server_clock.advance(2)
    with Session(engine) as first, Session(engine) as second:
        store.make_available(first)
        waiting = threads.submit(store.make_available, second)
        wait_until_blocked(engine, waiting)
        first.commit()
        waiting.result(60)
        assert len(store.take(10)) >= 9


@pytest.mark.parametrize("cause", ["delays end", "the clock jumps back"])
@pytest.mark.parametrize("paused_statement", [1, 2], ids=["claim", "make available"])
def test_claim_in_a_session_leaves_the_groups_that_another_worker_makes_available_meanwhile(
    engine: Engine, server_clock: ManualClock, threads: ThreadPoolExecutor, cause: str, paused_statement: int
) -> None:
    store = Transport(engine)
    store.add_delayed([1 if cause == "delays end" else 0] * 10)
    server_clock.advance(2 if cause == "delays end" else -100)
    with Session(engine) as session, Session(engine) as other:
        # This clock pauses one statement after it has taken its snapshot, until the other session commits.
        clock = f"""CREATE FUNCTION public.clock_timestamp() RETURNS double precision LANGUAGE plpgsql AS $$ BEGIN
            IF nextval('statements') = {paused_statement} THEN PERFORM pg_advisory_xact_lock(1); END IF;
            RETURN test_clock.clock_timestamp(); END $$"""
        other.execute(text("CREATE SEQUENCE statements"))
        other.execute(text(clock))
        other.commit()
        other.execute(text("SELECT pg_advisory_xact_lock(1)"))
        claiming = threads.submit(store.repository.within(session).claim, "w")
        wait_until_blocked(engine, claiming)
        store.make_available(other)
        other.commit()
        assert claiming.result(60) is not None
        assert len(store.take(10)) >= 8  # the session can keep one group beside the one that it has claimed


def test_session_that_has_claimed_does_not_hold_up_other_delayed_groups(
    engine: Engine, server_clock: ManualClock
) -> None:
    store = Transport(engine)
    store.add_delayed([1] * 30)
    server_clock.advance(2)
    with Session(engine) as first, Session(engine) as second:
        assert store.repository.within(first).claim("a") is not None
        assert store.repository.within(second).claim("b") is not None
        assert len(store.take(30)) == 10
        assert store.take(1) == []
    assert len(store.take(30)) == 20


@pytest.mark.parametrize("in_session", [False, True])
def test_delivery_after_a_delay_waits_for_the_disk(
    store: Store, engine: Engine, server_clock: ManualClock, in_session: bool
) -> None:
    """The statement before it, which makes the message available, does not wait for the disk."""
    store.add_delayed([1])
    server_clock.advance(2)
    with postgres.connect(engine.url) as server:
        server.execute(
            f"""ALTER DATABASE {engine.url.database} SET synchronous_commit = on;
            CREATE TABLE commits (setting text);
            CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
              INSERT INTO commits VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
            CREATE CONSTRAINT TRIGGER record AFTER UPDATE OF locked_by ON {MOUNTED.of("transport")["messages"]}
              INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record();
            CREATE CONSTRAINT TRIGGER record AFTER UPDATE OF attempt ON {MOUNTED.of("localqueue")["messages"]}
              INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record()""".encode()
        )
        engine.dispose()  # new connections have the new setting
        with Session(engine) as session, session.begin():
            if in_session:
                store.repository = store.repository.within(session)
            assert store.take(1) == [1]
        assert server.execute("SELECT setting FROM commits").fetchall() == [("on",)]


@pytest.mark.parametrize("messages", [4, 10])
def test_four_simultaneous_workers_find_a_message_each(
    store: Store, server_clock: ManualClock, threads: ThreadPoolExecutor, messages: int
) -> None:
    for _ in range(40):
        store.add_delayed([1] * messages)
        server_clock.advance(2)
        taken = list(threads.map(store.take, [1] * 4))
        assert [] not in taken
        for ids in (*taken, store.take(10)):
            for id in ids:
                assert store.repository.delete(id)


@pytest.mark.parametrize("in_session", [False, True])
def test_claim_with_a_priority_floor_finds_a_message_behind_many_ended_delays(
    engine: Engine, server_clock: ManualClock, in_session: bool
) -> None:
    transport = Transport(engine).repository
    transport.publish_many([(f"group {number}", "event") for number in range(1001)])
    with Session(engine) as session, session.begin():
        while leases := transport.within(session).claim_many("w", 100):
            for lease in leases:
                transport.within(session).nack(lease, 1)
    transport.publish("urgent", "event", priority=4)
    transport.nack(transport.claim("w"), 2)
    server_clock.advance(3)
    with Session(engine) as session:
        assert (transport.within(session) if in_session else transport).claim("w", min_priority=4) is not None


def test_session_can_claim_a_large_batch_after_delays(engine: Engine, server_clock: ManualClock) -> None:
    store = Transport(engine)
    store.add_delayed([1] * 30)
    server_clock.advance(2)
    with Session(engine) as session:
        assert len(store.repository.within(session).claim_many("w", 30)) == 30


def test_receive_finds_a_delayed_message_behind_many_locked_ones(engine: Engine, server_clock: ManualClock) -> None:
    store = Queue(engine)
    store.repository.send_many(["payload"] * 12_000, delay=1)
    with Session(engine) as session:
        store.repository.within(session).purge()
        sent = store.repository.send("payload", delay=2)
        server_clock.advance(3)
        assert store.take(1) == [sent]


def test_open_transaction_costs_other_workers_no_statements_and_hides_nothing_after_its_end(
    store: Store, engine: Engine, server_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.transport.postgresql.tidy.TIDY_CHANCE", 0)
    store.add_delayed([1, 5, *[0] * 8])
    server_clock.advance(2)
    statements: list[object] = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments))
    with Session(engine) as session:
        other = type(store)(engine)
        other.repository = other.repository.within(session)
        assert other.take(1) == [1]
        assert store.take(1) == [3]
        statements.clear()
        assert [store.take(1), store.take(2)] == [[4], [5, 6]]
        assert len(statements) == 2
        server_clock.advance(4)
        assert store.take(1) == [2]
        assert store.take(1) == [7]
    assert store.take(1) == [1]
