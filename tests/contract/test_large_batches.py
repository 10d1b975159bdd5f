"""A batch works as its single calls would, also if it fills several statements. On SQLite it needs few of them."""

from contextlib import closing
from uuid import UUID

import pytest
from sqlalchemy import event as events

from qstore import StaleReceipt
from qstore.backends.sql import BATCH_ROWS
from qstore.repository.connections import engine_behind
from tests.contract.contents import unchanged
from tests.support.backends import HostBackend
from tests.support.events import event

COUNT = 2 * BATCH_ROWS + 1


def test_large_batch_of_the_localqueue_keeps_its_order_and_is_acked_whole(backend):
    queue = backend.localqueue()
    ids = queue.send_many(range(COUNT))
    messages = queue.receive(1000)
    assert [(message.id, message.payload) for message in messages] == list(zip(ids, range(COUNT), strict=True))
    receipts = {UUID(message.receipt_handle.partition(":")[2]) for message in messages}
    assert (len(receipts), {receipt.version for receipt in receipts}) == (COUNT, {4})
    queue.nack(messages[-1])
    with unchanged(backend, "localqueue"), pytest.raises(StaleReceipt):
        queue.ack_many(messages, strict=True)
    queue.ack_many(messages[:-1], strict=True)
    assert [message.id for message in queue.peek()] == ids[-1:]


def test_batch_tells_which_leases_have_expired(backend, clock):
    queue = backend.localqueue(clock=clock)
    queue.send_many(["expires", "is nacked", "expires and is given back"])
    queue.nack(queue.receive(3, visibility_timeout=5)[1], delay=5)
    clock.advance(10)
    messages = queue.receive(3, visibility_timeout=5)
    assert [message.previous_lease_expired for message in messages] == [True, False, True]
    queue.give_back(messages[2])
    clock.advance(10)
    messages = queue.receive(3)
    assert [(each.attempt, each.previous_lease_expired) for each in messages] == [(3, True), (3, True), (2, True)]
    queue.ack_many(messages, strict=True)


def test_large_batch_of_the_transport_keeps_its_order_and_first_priorities(backend):
    transport = backend.transport()
    seqs = transport.publish_many([(f"g{n % COUNT}", event(str(n)), 1 if n < COUNT else 0) for n in range(COUNT + 2)])
    leases = transport.claim_many("worker", 1000, min_priority=1)
    assert sorted((each.seq, each.group_id) for each in leases) == [(seqs[n], f"g{n}") for n in range(COUNT)]
    transport.ack_many(leases, strict=True)
    assert sorted(each.seq for each in transport.claim_many("worker", 1000, min_priority=1)) == seqs[COUNT:]


def test_statements_on_sqlite_do_not_grow_with_the_batch(tmp_path):
    with closing(HostBackend(tmp_path)) as backend:
        queue, transport, seen = backend.localqueue(), backend.transport(), list[None]()
        for engine in {engine_behind(queue), engine_behind(transport)}:
            events.listen(engine, "before_cursor_execute", lambda *_: seen.append(None))

        def statements(size):
            seen.clear()
            queue.send_many(range(size))
            queue.ack_many(queue.receive(size), strict=True)
            transport.publish_many([(f"g{n}", event("e")) for n in range(size)])
            before_claim = len(seen)
            leases = transport.claim_many("worker", size)
            del seen[before_claim:]
            transport.ack_many(leases)
            return len(seen)

        statements(2)
        assert statements(BATCH_ROWS) == statements(2)
