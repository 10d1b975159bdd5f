"""On PostgreSQL, a receive does a bounded amount of work, however many delays have ended at once."""

import pytest
from sqlalchemy import event

from qstore import LocalQueueRepository
from qstore.localqueue.postgresql import operations as postgresql
from qstore.localqueue.postgresql.statements import MAX_RELEASED
from tests.support.backends import MOUNTED

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


def test_receive_does_not_wait_until_all_due_messages_are_ready(engine, server_clock, monkeypatch):
    monkeypatch.setattr(postgresql, "MAX_RELEASES", 2)
    queue, statements = LocalQueueRepository(engine, naming=MOUNTED), list[str]()
    ids = queue.send_many(range(5 * MAX_RELEASED), delay=10)
    server_clock.advance(20)
    event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    received = queue.receive(10)
    assert sum("SET ready = true" in statement for statement in statements) == 2
    assert len(received) == 10
    while messages := queue.receive(1000):
        received += messages
    assert sorted(message.id for message in received) == ids
