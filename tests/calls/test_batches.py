"""`cancel_all` and `retry_all` need few statements, however the calls are scattered among others."""

from contextlib import contextmanager

import pytest
from sqlalchemy import Engine, event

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


@pytest.mark.parametrize("state", ["delayed", "dead"])
def test_retry_all_needs_few_statements(scene, state):
    send_scattered(scene)
    put_into(scene, state)
    with few_statements():
        assert scene.ask("retry_all", task="charge") == CALLS
    assert scene.queue.count_ready() == CALLS
    assert scene.ask("retry_all", task="refund") == CALLS
