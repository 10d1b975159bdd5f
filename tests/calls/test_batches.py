"""`cancel_all` and `retry_all` need few statements, however the calls are scattered among others."""

from contextlib import contextmanager

import pytest
from sqlalchemy import Engine, event, text

from qstore.calls.stored import postponement_key
from qstore.localkv.keys import delete_keys
from tests.calls.scene import id_of

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async postgresql", scene="default")]


CALLS = 100
MOST = 55
"""Statements for the search and one batch, with savepoints. One more for each call would exceed it."""


@contextmanager
def few_statements():
    statements = []

    def note(_connection, _cursor, statement, *_):
        statements.append(statement)

    event.listen(Engine, "before_cursor_execute", note)
    try:
        yield
    finally:
        event.remove(Engine, "before_cursor_execute", note)
    assert 0 < len(statements) <= MOST


def send_scattered(scene, **fields):
    """Send calls of `charge`, with one of `refund` after each. Returns the ids of both."""
    payloads = [
        {"kind": task, "data": {}} | {name: f"{value}{task}{number}" for name, value in fields.items()}
        for number in range(CALLS)
        for task in ("charge", "refund")
    ]
    if scene.is_ordered:
        ids = scene.queue.publish_many([(f"group {at}", payload) for at, payload in enumerate(payloads)])
    else:
        ids = scene.queue.send_many(payloads)
    return ids[::2], ids[1::2]


def put_into(scene, state):
    """Put all messages into a state."""
    if state == "queued":
        return
    with scene.app.engine.begin() as connection:
        queue = scene.queue.within(connection)
        if scene.is_ordered:
            taken = queue.claim_many("worker", 2 * CALLS, 3600)
        else:
            taken = queue.receive(2 * CALLS, visibility_timeout=3600)
        for message in taken:
            if state == "dead":
                queue.dead_letter(message)
            elif state == "delayed":
                queue.nack(message, 600)


@pytest.mark.parametrize("state", ["queued", "running", "dead"])
def test_cancel_all_needs_few_statements(scene, state):
    cancelled, others = send_scattered(scene)
    put_into(scene, state)
    with few_statements():
        assert scene.ask("cancel_all", task="charge") == CALLS
    found = {call.id: call.state for call in scene.ask("find", limit=1000)}
    assert found == dict.fromkeys(cancelled, "cancelled") | dict.fromkeys(others, state)
    placeholders = [each.id for each in scene.queue.peek(cancelled, limit=CALLS) if each.is_in_flight]
    assert placeholders == (cancelled if scene.is_ordered and state == "running" else [])


@pytest.mark.parametrize("state", ["delayed", "dead"])
def test_retry_all_needs_few_statements(scene, state):
    send_scattered(scene)
    put_into(scene, state)
    with few_statements():
        assert scene.ask("retry_all", task="charge") == CALLS
    assert scene.queue.count_ready() == CALLS
    assert scene.ask("retry_all", task="refund") == CALLS


def test_cancel_all_deletes_the_keys_of_its_calls_with_few_statements(scene):
    cancelled, others = send_scattered(scene, unique="qstore:unique:")
    kept = {f"qstore:unique:refund{number}": b"%d" % id for number, id in enumerate(others)}
    kept["qstore:unique:charge7"] = b"%d" % others[0]  # a later call has taken the key over
    keys = {f"qstore:unique:charge{number}": b"%d" % id for number, id in enumerate(cancelled)}
    keys |= {postponement_key(f"{scene.name}:{id}"): b"1" for id in cancelled}
    scene.tasks.stores.localkv(scene.app.engine).put_many(keys | kept)
    with few_statements():
        assert scene.ask("cancel_all", task="charge") == CALLS
    assert sorted(scene.app.stored_keys()) == sorted(kept)


def test_a_key_is_deleted_only_with_a_value_that_is_listed_for_it(each_database):
    localkv = each_database.tasks.stores.localkv(each_database.engine)
    localkv.put_many({"a": b"1", "b": b"2", "ü": b"3"})
    delete_keys(localkv, [("a", b"2"), ("b", b"1"), ("ü", b"1"), ("ü", b"3")])
    assert sorted(each_database.stored_keys()) == ["a", "b"]


@pytest.mark.parametrize("scene", ["orders"], indirect=True)
def test_groups_go_on_after_their_cancelled_calls(scene):
    for group in ("delayed", "held", "emptied"):
        scene.send("refund" if group == "held" else "charge", group=group)
    scene.queue.nack(scene.take(), 600)
    held = scene.take()
    for group in ("delayed", "held", "emptied"):
        scene.send(group=group)
    last = [scene.send("refund", group=group) for group in ("delayed", "held")]
    assert scene.ask("cancel_all", task="charge") == 5
    assert (scene.take().seq, scene.take()) == (id_of(last[0]), None)
    scene.queue.ack(held, strict=True)
    assert scene.take().seq == id_of(last[1])
    if scene.app.engine.name == "sqlite":  # PostgreSQL deletes empty groups later
        groups = scene.tasks.stores.queue("orders").Group.__table__.name
        with scene.app.engine.connect() as connection:
            assert set(connection.scalars(text(f"SELECT group_id FROM {groups}"))) == {"delayed", "held"}
