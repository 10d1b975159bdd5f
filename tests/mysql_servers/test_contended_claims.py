"""Claims and receives beside messages that another transaction has locked, as when a fleet parks a backlog."""

from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine, event
from sqlalchemy.orm import sessionmaker

import qstore
from qstore.localqueue.mysql.operations import SPARE
from tests.support import mysql
from tests.support.situations import disposed

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

ALMOST_ALL_SPARE = SPARE + 3
"""With so many locked messages, the candidates of a claim of four messages include only one free message."""


@pytest.fixture
def engine():
    url = mysql.database()
    with disposed(create_engine(url, isolation_level="READ COMMITTED")) as engine:
        yield engine
    mysql.reuse(url)


@pytest.fixture
def queue(engine):
    return qstore.LocalQueueRepository(engine)


@contextmanager
def recorded_statements():
    statements = []

    def record(_connection, _cursor, statement, *_):
        statements.append(statement)

    event.listen(Engine, "before_cursor_execute", record)
    try:
        yield statements
    finally:
        event.remove(Engine, "before_cursor_execute", record)


@contextmanager
def locked_messages(engine, count):
    with engine.connect() as other:
        assert len(qstore.LocalQueueRepository(other).receive(count)) == count
        yield


def lapse(engine, id):
    """Leave a message as it is after the end of its delay."""
    mysql.rows(engine.url, f"UPDATE qstore_localqueue_messages SET ready = false WHERE id = {id}")


def ids_of(messages):
    return [message.id for message in messages]


@pytest.mark.parametrize("queue_name", ["default", "orders"])
def test_a_backlog_behind_locked_messages_is_parked_in_batches(queue_name):
    calls = 400
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])
    is_ordered = queue_name == "orders"
    options: dict[str, Any] = {"group": "number"} if is_ordered else {}

    @tasks.task(queue=queue_name, limit=qstore.Limit(rate=1, period=3600), **options)
    def send_mail(number: int) -> None: ...

    with (
        mysql.temporary(mysql.empty_database()) as url,
        disposed(create_engine(url, isolation_level="READ COMMITTED")) as engine,
        engine.connect() as other,
    ):
        metadata.create_all(engine)
        send_mail.send_many(engine, [{"number": number} for number in range(calls)])
        if is_ordered:
            tasks.stores.transport(other, name=queue_name).claim_many("other", ALMOST_ALL_SPARE)
        else:
            tasks.stores.localqueue(other, name=queue_name).receive(ALMOST_ALL_SPARE)
        with recorded_statements() as statements:
            started = tasks.worker(sessionmaker(engine), queues=[queue_name], concurrency=1).drain()
        [(parked,)] = mysql.rows(url, "SELECT count(*) FROM qstore_activity_parked")

    assert started == 1
    assert parked == calls - ALMOST_ALL_SPARE - started
    assert len(statements) < parked


@pytest.mark.parametrize("has_lapsed", [False, True])
def test_the_statements_of_an_empty_receive_do_not_grow_with_the_locked_messages(engine, queue, has_lapsed):
    def count_statements(locked):
        with locked_messages(engine, locked), recorded_statements() as statements:
            assert queue.receive() == []
        return len(statements)

    few, many = 2 * SPARE, 20 * SPARE
    ids = queue.send_many(range(few))
    if has_lapsed:
        lapse(engine, ids[0])
    beside_few = count_statements(few)
    queue.send_many(range(many - few))

    assert count_statements(many) == beside_few


@pytest.mark.parametrize("locked", [1, ALMOST_ALL_SPARE, 2 * SPARE])
@pytest.mark.parametrize("place", [0, 2, 5])
def test_a_lapsed_message_keeps_its_place_behind_locked_messages(engine, queue, locked, place):
    free = queue.send_many(range(locked + 8))[locked:]
    lapse(engine, free[place])
    with locked_messages(engine, locked):
        assert ids_of(queue.receive(4)) == free[:4]
        assert ids_of(queue.receive(4)) == free[4:]


def test_a_locked_lapsed_message_does_not_hide_the_ready_messages(engine, queue):
    locked = 2 * SPARE
    ids = queue.send_many(range(locked + 2))
    lapse(engine, ids[0])
    with locked_messages(engine, locked):
        assert ids_of(queue.receive(4)) == ids[locked:]


def test_an_open_receive_beside_a_lapsed_message_leaves_the_other_messages_free(engine, queue):
    ids = queue.send_many(range(4))
    lapse(engine, ids[0])
    received_meanwhile = []

    with disposed(create_engine(engine.url)) as second:
        other = qstore.LocalQueueRepository(second)

        @event.listens_for(engine, "before_cursor_execute")
        def receive_before_commit(_connection, _cursor, statement, *_):
            if statement == "COMMIT" and not received_meanwhile:
                received_meanwhile.extend(other.receive(4))

        assert ids_of(queue.receive(2)) == ids[:2]

    assert ids_of(received_meanwhile) == ids[2:]


def test_a_claim_does_not_overtake_a_locked_first_message(engine):
    transport = qstore.TransportRepository(engine)
    first = transport.publish("group", qstore.Event(kind="first"))
    transport.publish("group", qstore.Event(kind="second"))
    with engine.connect() as other:
        other.exec_driver_sql(f"SELECT 1 FROM qstore_transport_messages WHERE seq = {first} FOR UPDATE")
        other.exec_driver_sql(
            "SELECT 1 FROM qstore_transport_messages FORCE INDEX (qstore_transport_idx_messages_next)"
            " WHERE group_id = 'group' ORDER BY group_id, seq LIMIT 1 FOR UPDATE"
        )
        assert transport.claim("worker") is None


def test_a_claim_in_a_snapshot_does_not_block_publishers(engine):
    transport = qstore.TransportRepository(engine)
    transport.publish("group b", qstore.Event(kind="first"))
    with engine.connect().execution_options(isolation_level="REPEATABLE READ") as open_transaction:
        inside = qstore.TransportRepository(open_transaction)
        lease = inside.claim("worker")
        assert lease is not None
        inside.ack(lease)
        transport.publish_many((group, qstore.Event(kind="later")) for group in ("group a", "group b", "group c"))
    assert len(transport.peek()) == 4
