"""Rows of the transport on PostgreSQL that another program inserts or deletes, and groups without messages."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from qstore import Lease, TransportRepository, migrate
from qstore.backends.postgresql.listener import Listener
from tests.support.backends import MOUNTED, ManualClock
from tests.support.conditions import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


@pytest.fixture
def transport(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> TransportRepository[str]:
    """A transport that looks after its groups after each ack, and after each claim that found nothing."""
    monkeypatch.setattr("random.random", lambda: 0.0)
    return TransportRepository(engine, event_type=str, naming=MOUNTED)


def execute(engine: Engine, statement: str) -> list[tuple[object, ...]]:
    with engine.begin() as connection:
        result = connection.execute(text(statement))
        return [tuple(row) for row in result] if result.returns_rows else []


def claimed(transport: TransportRepository[str]) -> Lease[str]:
    lease = transport.claim("w", 60)
    assert lease is not None
    return lease


def drained(transport: TransportRepository[str]) -> list[str]:
    events = []
    while (lease := transport.claim("w", 60)) is not None:
        events.append(lease.event)
        transport.ack(lease)
    return events


def groups(engine: Engine) -> list[str]:
    return [str(group) for (group,) in execute(engine, "SELECT group_id FROM qstore_transport_groups ORDER BY 1")]


def test_a_message_that_was_inserted_with_sql_is_delivered(engine: Engine, transport: TransportRepository[str]) -> None:
    transport.publish("there", "1")
    for group in ("there", "new", "new"):
        execute(engine, f"""INSERT INTO qstore_transport_messages (group_id, event) VALUES ('{group}', '"by hand"')""")
    assert drained(transport) + drained(transport) == ["1", *["by hand"] * 3]
    assert migrate.check(engine, naming=MOUNTED) == ()


@pytest.mark.parametrize("state", ["waiting", "leased", "delayed"])
def test_a_group_continues_after_its_first_message_was_deleted_with_sql(
    engine: Engine, transport: TransportRepository[str], state: str
) -> None:
    first, _ = transport.publish_many([("g", "1"), ("g", "2")])
    lease = None
    if state != "waiting":
        lease = claimed(transport)
    if lease is not None and state == "delayed":
        transport.nack(lease, delay=0.1)
    execute(engine, f"DELETE FROM qstore_transport_messages WHERE seq = {first}")
    if lease is not None and state == "leased":
        transport.ack(lease)
    if state == "delayed":
        execute(engine, "SELECT pg_sleep(0.2)")
    transport.publish("g", "3")
    assert drained(transport) == ["2", "3"]
    assert migrate.check(engine, naming=MOUNTED) == ()


def test_messages_are_delivered_after_all_groups_were_deleted_with_sql(
    engine: Engine, transport: TransportRepository[str]
) -> None:
    transport.publish_many([("a", "1"), ("b", "2")])
    execute(engine, "DELETE FROM qstore_transport_groups")
    transport.publish("a", "3")
    assert drained(transport) + drained(transport) == ["1", "2", "3"]


def test_a_group_without_messages_is_forgotten_when_its_turn_makes_no_difference(
    engine: Engine, transport: TransportRepository[str]
) -> None:
    transport.publish_many((f"g{number}", "e") for number in range(50))
    assert len(drained(transport)) == 50
    assert groups(engine) == []
    assert execute(engine, "SELECT count(*) FROM qstore_transport_group_ids") == [(0,)]


def test_a_group_that_is_emptied_and_filled_again_does_not_starve_others(
    engine: Engine, transport: TransportRepository[str]
) -> None:
    """Each group publishes its next step after the ack. All were claimed before, so each is served in N + 1 claims."""
    transport.publish_many((f"step{number}", "step") for number in range(3))
    transport.publish_many([("waiting", "0"), ("waiting", "1"), ("waiting", "2")])
    served = []
    for _ in range(3 + 4 + 5):
        lease = claimed(transport)
        served.append(lease.group_id)
        transport.ack(lease)
        if lease.group_id != "waiting":
            transport.publish(lease.group_id, "step")
    assert [turn for turn, group in enumerate(served) if group == "waiting"] == [3, 7, 11]


def test_a_group_without_messages_is_forgotten_after_ten_minutes(
    engine: Engine, server_clock: ManualClock, transport: TransportRepository[str]
) -> None:
    """Even while a group waits that no worker claims, because its priority is too low."""
    transport.publish_many([("low", "1"), ("low", "2")])
    transport.ack(claimed(transport))
    server_clock.advance(1)
    transport.publish("high", "e", 4)
    lease = transport.claim("w", 60, 1)
    assert lease is not None
    transport.ack(lease)
    assert groups(engine) == ["high", "low"]
    server_clock.advance(601)
    assert transport.claim("w", 60, 1) is None
    assert groups(engine) == ["low"]


def test_a_call_in_a_callers_transaction_leaves_other_groups_alone(
    engine: Engine, transport: TransportRepository[str]
) -> None:
    with Session(engine) as session:
        joined = TransportRepository(session, event_type=str, naming=MOUNTED)
        joined.publish("g", "e")
        assert drained(joined) == ["e"]
        session.commit()
    assert groups(engine) == ["g"]
    assert transport.claim("w", 60) is None
    assert groups(engine) == []


def test_a_waiting_call_gets_a_message_while_a_publisher_has_locked_another_group(
    engine: Engine, transport: TransportRepository[str]
) -> None:
    """The locked group has a message that was inserted with SQL. It is delivered later."""
    with Session(engine) as session, ThreadPoolExecutor(1) as threads:
        transport.within(session).publish("locked", "1")
        execute(engine, """INSERT INTO qstore_transport_messages (group_id, event) VALUES ('locked', '"by hand"')""")
        waiting = threads.submit(transport.claim, "w", 60, wait=5)
        wait_until(lambda: Listener.of(engine).has_calls)
        transport.publish("free", "2")
        lease = waiting.result(60)
    assert lease is not None
    assert lease.event == "2"
