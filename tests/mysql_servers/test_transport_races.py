"""The transport's single statements for a publish, a claim and an ack, beside other transactions and programs."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.exc import DBAPIError

from qstore import Event, StaleLease, TransportRepository
from qstore.backends.mysql.server import server_of
from qstore.backends.sql import Statement
from qstore.transport.mysql import groups, statements
from tests.support import mysql
from tests.support.conditions import wait_until
from tests.support.situations import disposed

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

EVENT = Event(kind="placed")


@pytest.fixture
def engine(monkeypatch):
    monkeypatch.setattr(groups, "TIDY_CHANCE", 0)
    monkeypatch.setattr("qstore.backends.mysql.database.seems_alive", lambda _: True)  # also on a stalled machine
    url = mysql.database()
    with disposed(create_engine(url)) as engine:
        yield engine
    mysql.reuse(url)


@pytest.fixture
def transport(engine):
    return TransportRepository(engine)


@pytest.fixture
def threads():
    with ThreadPoolExecutor() as threads:
        yield threads


def wait_for_statement(engine, words):
    """Wait until a statement with these words has run for so long that it must be waiting for a lock."""
    running = "SELECT 1 FROM information_schema.processlist WHERE db = %s AND id <> connection_id() AND instr(info, %s)"
    sightings = []

    def is_waiting():
        sightings.extend(mysql.rows(mysql.server(), running, engine.url.database, words))
        return len(sightings) >= 3

    wait_until(is_waiting)


@contextmanager
def paused_claim(engine, threads, monkeypatch):
    """Start a claim, and pause it for a block: its statement has begun to read candidates, and has locked nothing."""
    gate = "concat(database(), ' gate')"
    pause = f"(:min_priority + 0 * get_lock({gate}, 20 + g.priority) * release_lock({gate}))"
    paused = Statement(statements.TRY_NEXT_MESSAGES.text.replace(":min_priority", pause))
    with engine.connect() as gatekeeper:
        if server_of(gatekeeper).refuses_newer_rows:
            pytest.skip("with innodb_snapshot_isolation, a claim reads and locks in separate statements")
        gatekeeper.exec_driver_sql(f"DO get_lock({gate}, 0)")
        with monkeypatch.context() as patch:
            patch.setattr(statements, "TRY_NEXT_MESSAGES", paused)
            claim = threads.submit(TransportRepository(engine).claim, "paused")
            wait_for_statement(engine, "get_lock")
        yield claim
        gatekeeper.exec_driver_sql(f"DO release_lock({gate})")


def lose_connection_at(engine, beginning):
    """Let the server close the connection before the next statement that has this beginning."""
    killed = []

    @event.listens_for(engine, "before_cursor_execute")
    def kill(connection, _cursor, statement, *_):
        if statement.startswith(beginning) and not killed:
            killed.append(statement)
            mysql.rows(mysql.server(), f"KILL {connection.connection.driver_connection.thread_id()}")

    return killed


def seqs_in(transport):
    return [message.id for message in transport.peek()]


def test_a_publisher_gets_its_seq_after_the_open_publisher_of_its_group(engine, transport, threads):
    transport.publish("group", EVENT)
    with engine.begin() as other:
        TransportRepository(other).publish("group", EVENT)
        waiting = threads.submit(transport.publish, "group", EVENT)
        wait_for_statement(engine, "_group_ids")
        last_of_other = TransportRepository(other).publish("group", EVENT)
    assert waiting.result() > last_of_other


def test_a_publisher_creates_a_group_again_that_was_deleted_while_it_waited(engine, transport, threads):
    transport.delete(transport.publish("group", EVENT))
    with engine.begin() as tidying:
        tidying.exec_driver_sql("DELETE FROM qstore_transport_group_ids")
        tidying.exec_driver_sql("DELETE FROM qstore_transport_groups")
        waiting = threads.submit(transport.publish, "group", EVENT)
        wait_for_statement(engine, "_group_ids")
    seq = waiting.result()
    assert transport.claim("worker").seq == seq


def test_a_publisher_that_waits_for_a_gap_does_not_hold_back_other_groups(engine, transport, threads):
    transport.publish_many((group, EVENT) for group in "abc")
    with engine.begin() as other:
        other.exec_driver_sql(
            "SELECT 1 FROM qstore_transport_messages FORCE INDEX (qstore_transport_idx_messages_next)"
            " WHERE group_id = 'b' ORDER BY group_id, seq LIMIT 1 FOR UPDATE"
        )
        waiting = threads.submit(transport.publish, "a", EVENT)
        wait_for_statement(engine, "INSERT INTO `qstore_transport_messages`")
        transport.publish("c", EVENT)
        assert not waiting.done()
    assert waiting.result() in seqs_in(transport)


def test_a_publish_to_a_new_group_is_repeated_if_its_connection_is_lost_before_the_commit(engine, transport):
    killed = lose_connection_at(engine, "INSERT INTO `qstore_transport_groups`")
    seq = transport.publish("group", EVENT)
    assert killed
    assert seqs_in(transport) == [seq]


def test_a_publish_to_a_new_group_is_not_repeated_if_it_may_be_committed(engine, transport):
    lose_connection_at(engine, "COMMIT")
    with pytest.raises(DBAPIError):
        transport.publish("group", EVENT)


def test_a_claim_does_not_overtake_a_message_that_was_redriven_and_tried_meanwhile(
    engine, transport, threads, monkeypatch
):
    first, _second = transport.publish_many([("group", EVENT)] * 2)
    transport.dead_letter(transport.claim("worker"))
    with paused_claim(engine, threads, monkeypatch) as claim:
        transport.redrive()
        transport.nack(transport.claim("worker"))
    assert claim.result().seq == first


def test_a_claim_skips_an_expired_lease_that_was_extended_meanwhile(engine, transport, threads, monkeypatch):
    transport.publish("group", EVENT)
    expired = transport.claim("worker", visibility=1e-6)
    with paused_claim(engine, threads, monkeypatch) as claim:
        transport.extend(expired)
    assert claim.result() is None


def test_simultaneous_claims_do_not_conflict_under_snapshot_isolation(engine, transport, threads):
    if not mysql.rows(engine.url, "SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"):
        pytest.skip("only MariaDB has this setting")
    messages = 200
    transport.publish_many((f"group {number}", EVENT) for number in range(messages))
    errors = []
    isolation = {"init_command": "SET innodb_snapshot_isolation = ON"}
    with disposed(create_engine(engine.url, connect_args=isolation)) as strict:
        event.listen(strict, "handle_error", lambda context: errors.append(context.original_exception))
        list(threads.map(TransportRepository(strict).claim, ["worker"] * messages))
    assert errors == []


def test_a_claim_locks_only_the_group_that_it_leases(engine, transport):
    transport.publish_many((group, EVENT) for group in ("empty", "in flight", "leased", "spare"))
    transport.ack(transport.claim("worker"))
    transport.claim("worker")
    unlocked = []

    @event.listens_for(engine, "before_cursor_execute")
    def look_before_commit(_connection, _cursor, statement, *_):
        if statement == "COMMIT":
            rows = mysql.rows(engine.url, "SELECT group_id FROM qstore_transport_groups FOR UPDATE SKIP LOCKED")
            unlocked.extend(group_id.decode() for (group_id,) in rows)

    assert transport.claim("worker").group_id == "leased"
    assert sorted(unlocked) == ["empty", "in flight", "spare"]


@pytest.mark.parametrize("is_joined", [False, True])
def test_an_ack_changes_nothing_if_another_program_has_taken_the_message(engine, transport, is_joined):
    transport.publish("group", EVENT)
    lease = transport.claim("worker")
    mysql.rows(engine.url, "UPDATE qstore_transport_messages SET locked_by = 'other'")
    with engine.begin() as connection, pytest.raises(StaleLease):
        TransportRepository(connection if is_joined else engine).ack(lease)
    assert seqs_in(transport) == [lease.seq]
    assert transport.claim("worker") is None


@pytest.mark.parametrize("expiry", ["nan", "inf"])
def test_a_lease_without_a_finite_expiry_is_stale(transport, expiry):
    transport.publish("group", EVENT)
    lease = transport.claim("worker")
    with pytest.raises(StaleLease):
        transport.ack(replace(lease, lock_expiry=float(expiry)))
