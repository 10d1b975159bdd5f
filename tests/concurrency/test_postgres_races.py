"""Two concurrent operations of the transport on one group on PostgreSQL, in every order."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from threading import Barrier
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from qstore import StaleLease, StoreBusy, TransportRepository
from qstore.backends.database.error_kinds import sqlstate
from qstore.backends.database.transaction import StoreContext
from qstore.backends.postgresql.transaction import PostgreSQLTransaction
from qstore.transport.postgresql import statements
from qstore.transport.postgresql.tidy import tidy
from tests.concurrency.broken_statements import broken
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.conditions import wait_until
from tests.support.postgres_checks import wrong_states

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


LEVELS = ("read committed", "repeatable read", "serializable")


class Server:
    """A database with a default isolation level, an engine, and threads for operations that wait."""

    def __init__(self, url: URL, threads: ThreadPoolExecutor) -> None:
        self.url = url
        self.engine: Engine = create_engine(url)
        self.transport = self.bound(self.engine)
        self._threads = threads

    def bound(self, bind: Any) -> TransportRepository[str]:
        return TransportRepository(bind, event_type=str, naming=MOUNTED)

    def begin(self, call: Callable[[], Any]) -> Future[Any]:
        """Call it in a thread."""
        return self._threads.submit(call)

    def started(self, call: Callable[[], Any]) -> Future[Any]:
        """Call it in a thread, and return once it waits for a lock."""
        future = self.begin(call)
        with postgres.connect(self.url) as connection:
            waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
            wait_until(lambda: connection.execute(waiting).fetchone() != (0,) or future.done())
        return future

    def events(self) -> list[str]:
        """The events in the order of their seqs."""
        with postgres.connect(self.url) as connection:
            query = MOUNTED.of("transport").render("SELECT event FROM {messages} ORDER BY seq")
            return [event.strip('"') for (event,) in connection.execute(query.encode()).fetchall()]

    def claimed(self) -> Any:
        lease = self.transport.claim("w", 60)
        assert lease is not None
        return lease


@pytest.fixture(scope="module", params=LEVELS)
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    url = postgres.database()
    with postgres.connect(url) as connection:
        level = f"ALTER DATABASE {url.database} SET default_transaction_isolation = '{request.param}'"
        connection.execute(level.encode())
    with ThreadPoolExecutor(2) as threads:
        server = Server(url, threads)
        yield server
        server.engine.dispose()


@pytest.fixture
def committed(server: Server) -> Iterator[Server]:
    """Return the server with an empty transport. At the end, check that the group rows match the messages."""
    with postgres.connect(server.url) as connection:
        connection.execute(MOUNTED.of("transport").render("TRUNCATE {groups}, {messages}, {group_ids}").encode())
    yield server
    assert wrong_states(server.url) == []


ENDS = pytest.mark.parametrize("end", ["commit", "rollback"])


def finished(session: Session, end: str) -> bool:
    """End a transaction. Returns whether it was committed: a serializable one can have a conflict."""
    try:
        getattr(session, end)()
    except OperationalError as error:
        if sqlstate(error) != "40001":
            raise
        return False
    return end == "commit"


@ENDS
def test_claims_and_acks_do_not_wait_for_a_publish_to_the_same_group(committed: Server, end: str) -> None:
    committed.transport.publish_many([("g", "1"), ("g", "2")])
    with Session(committed.engine) as session:
        committed.bound(session).publish("g", "3")
        for event in "12":
            lease = committed.claimed()
            assert lease.event == event
            committed.transport.ack(lease)
        assert committed.transport.claim("w", 60) is None
        is_committed = finished(session, end)
    assert committed.events() == (["3"] if is_committed else [])
    if is_committed:
        assert committed.claimed().event == "3"


@ENDS
def test_a_publish_does_not_wait_for_the_ack_that_empties_its_group(committed: Server, end: str) -> None:
    committed.transport.publish("g", "1")
    lease = committed.claimed()
    with Session(committed.engine) as session:
        committed.bound(session).ack(lease)
        committed.transport.publish("g", "2")
        is_committed = finished(session, end)
    assert committed.events() == (["2"] if is_committed else ["1", "2"])
    if not is_committed:
        committed.transport.ack(lease)
    assert committed.claimed().event == "2"


@ENDS
def test_a_publish_waits_while_its_group_is_deleted_and_creates_it_again(committed: Server, end: str) -> None:
    committed.transport.publish("g", "1")
    lease = committed.claimed()
    with Session(committed.engine) as session:  # an ack outside of a session may delete the group, too
        committed.bound(session).ack(lease)
        session.commit()
        context = StoreContext(MOUNTED, "transport", None)
        tidy(PostgreSQLTransaction(session.connection(), context, is_own=False))
        assert session.execute(text("SELECT count(*) FROM qstore_transport_groups")).scalar() == 0
        publishing = committed.started(lambda: committed.transport.publish("g", "2"))
        assert not publishing.done()
        getattr(session, end)()
    publishing.result(60)
    assert committed.claimed().event == "2"


@ENDS
def test_publishers_to_one_group_take_turns_so_the_order_of_seqs_is_the_order_of_commits(
    committed: Server, end: str
) -> None:
    with Session(committed.engine) as session:
        committed.bound(session).publish("g", "1")
        publishing = committed.started(lambda: committed.transport.publish("g", "2"))
        assert not publishing.done()
        assert committed.transport.claim("w", 60) is None
        getattr(session, end)()
    publishing.result(60)
    assert committed.events() == (["1", "2"] if end == "commit" else ["2"])


@pytest.mark.exhaustive_if(server=["repeatable read", "serializable"])
def test_a_publish_that_waits_too_long_for_another_one_raises_store_busy(committed: Server) -> None:
    with Session(committed.engine) as session, Session(committed.engine) as other:
        committed.bound(session).publish("g", "1")
        began = time.monotonic()
        waiting = [
            committed.started(partial(transport.publish, "g", "2"))
            for transport in (committed.transport, committed.bound(other))
        ]
        for publishing in waiting:
            with pytest.raises(StoreBusy):
                publishing.result(60)
        assert time.monotonic() - began > 4.5
        session.commit()
    assert committed.events() == ["1"]


@ENDS
def test_two_publish_many_to_the_same_groups_in_different_orders_do_not_deadlock(committed: Server, end: str) -> None:
    with Session(committed.engine) as session:
        committed.bound(session).publish_many([("b", "1"), ("a", "2")])
        publishing = committed.started(lambda: committed.transport.publish_many([("a", "3"), ("b", "4"), ("a", "5")]))
        getattr(session, end)()
    publishing.result(60)
    assert committed.events() == (["1", "2", "3", "4", "5"] if end == "commit" else ["3", "4", "5"])


@ENDS
def test_ack_many_waits_for_a_group_that_another_transaction_has_locked(committed: Server, end: str) -> None:
    committed.transport.publish_many([("a", "1"), ("b", "2")])
    leases = [committed.claimed(), committed.claimed()]
    with Session(committed.engine) as session:
        committed.bound(session).extend(leases[0], 90)
        acking = committed.begin(lambda: committed.transport.ack_many(leases))
        time.sleep(0.1)
        assert not acking.done()
        getattr(session, end)()
    if end == "rollback":
        acking.result(60)
        assert committed.events() == []
    else:
        with pytest.raises(StaleLease):
            acking.result(60)
        assert committed.events() == ["1", "2"]


@ENDS
def test_two_concurrent_acks_of_one_lease_ack_it_once(committed: Server, end: str) -> None:
    committed.transport.publish_many([("g", "first"), ("g", "second")])
    lease = committed.claimed()
    with Session(committed.engine) as session:
        committed.bound(session).ack(lease)
        acking = committed.started(lambda: committed.transport.ack(lease))
        getattr(session, end)()
    acking.result(60)
    assert committed.events() == ["second"]


def test_ack_that_waits_for_an_extension_of_its_lease_is_stale(committed: Server) -> None:
    committed.transport.publish("g", "first")
    lease = committed.claimed()
    with Session(committed.engine) as session:
        committed.bound(session).extend(lease, 90)
        acking = committed.started(lambda: committed.transport.ack(lease))
        session.commit()
    with pytest.raises(StaleLease):
        acking.result(60)
    assert committed.events() == ["first"]


def test_claim_skips_a_group_that_is_claimed_in_an_open_transaction(committed: Server) -> None:
    """H30. SKIP LOCKED must skip the whole group, and not only its first message."""
    committed.transport.publish_many([("g", "1"), ("g", "2"), ("h", "3")])
    with Session(committed.engine) as session:
        first = committed.bound(session).claim("a", 60)
        assert first is not None
        assert first.event == "1"
        assert committed.claimed().event == "3"
        assert committed.transport.claim("b", 60) is None
        session.rollback()
    assert committed.claimed().event == "1"


def emptied_and_published(server: Server, rounds: int) -> None:
    """Repeatedly ack the last message of a group and publish to the group at the same time."""
    start = Barrier(2)
    with ThreadPoolExecutor(2) as threads:
        for number in range(rounds):
            if number == 0:
                server.transport.publish("g", "0")
            lease = server.claimed()
            assert lease.event == str(number)

            def at_once(call: Callable[[], Any]) -> None:
                start.wait(60)
                call()

            calls = partial(server.transport.ack, lease), partial(server.transport.publish, "g", str(number + 1))
            for future in [threads.submit(at_once, call) for call in calls]:
                future.result(60)
    assert server.events() == [str(rounds)]


def test_publish_during_the_ack_that_empties_its_group_is_never_lost(committed: Server) -> None:
    emptied_and_published(committed, 150)


def test_the_rounds_catch_a_publish_that_does_not_create_its_group(
    committed: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken(monkeypatch, statements, "PUBLISH", "SELECT group_id, CAST(:prio", "SELECT 'x', CAST(:prio")
    with pytest.raises(AssertionError):
        emptied_and_published(committed, 10)
    with postgres.connect(committed.url) as connection:
        connection.execute(MOUNTED.of("transport").render("TRUNCATE {groups}, {messages}, {group_ids}").encode())
