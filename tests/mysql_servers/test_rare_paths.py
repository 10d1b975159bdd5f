"""Paths of MySQL's own code that the contract does not reach."""

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from qstore import (
    BackendUnsupported,
    Event,
    FormatError,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    StaleLease,
    StaleReceipt,
    TransportRepository,
    migrate,
)
from qstore.queues.internals import internals
from tests.support import mysql
from tests.support.situations import disposed

pytestmark = [pytest.mark.mysql, pytest.mark.slow]


@pytest.fixture
def engine():
    url = mysql.database()
    with disposed(create_engine(url, isolation_level="READ COMMITTED")) as engine:
        yield engine
    mysql.reuse(url)


def test_a_claim_and_a_receive_look_beyond_many_locked_messages(engine):
    transport, queue = TransportRepository(engine), LocalQueueRepository(engine)
    transport.publish_many((f"group {number:03}", Event(kind="placed")) for number in range(201))
    ids = queue.send_many(range(201))
    with Session(engine) as session:
        assert len(transport.within(session).claim_many("other", 200)) == 200
        assert len(queue.within(session).receive(200)) == 200
        assert [lease.group_id for lease in transport.claim_many("worker", 1)] == ["group 200"]
        assert [message.id for message in queue.receive()] == ids[-1:]
        assert transport.claim_many("worker", 1) == []
        assert queue.receive() == []


def test_a_strict_give_back_of_an_acked_message_raises(engine):
    transport, queue = TransportRepository(engine), LocalQueueRepository(engine)
    transport.publish("group", Event(kind="placed"))
    queue.send("text")
    [lease] = transport.claim_many("worker", 1)
    [message] = queue.receive()
    transport.ack(lease)
    queue.ack(message)
    with pytest.raises(StaleLease):
        internals(transport).give_back_strictly(lease, 0)
    with pytest.raises(StaleReceipt):
        internals(queue).give_back_strictly(message, 0)


def test_giving_back_many_leases_keeps_the_sign_of_a_crash(engine):
    transport = TransportRepository(engine)
    transport.publish("group", Event(kind="placed"))
    transport.claim("crashed", visibility=0.001)
    [lease] = transport.claim_many("worker", 1, wait=50)
    assert internals(transport).give_back_many([lease]) == [lease.seq]
    [again] = transport.claim_many("worker", 1)
    assert (again.attempt, again.previous_lease_expired) == (2, True)


def test_a_missing_table_in_a_session_names_the_remedy():
    with (
        mysql.temporary(mysql.empty_database()) as url,
        disposed(create_engine(url)) as engine,
        Session(engine) as session,
        pytest.raises(FormatError, match="migrat"),
    ):
        LocalKvRepository(session).put("key", b"value")


def test_a_migration_refuses_a_connection_with_a_savepoint(engine):
    with engine.connect() as connection, connection.begin_nested(), pytest.raises(InvalidInput, match="commit"):
        migrate.upgrade(connection)


def test_an_untested_driver_is_refused(engine, monkeypatch):
    monkeypatch.setattr(engine.dialect, "driver", "mysqlconnector")
    with pytest.raises(BackendUnsupported, match="found mysqlconnector"):
        LocalKvRepository(engine).get("key")
