"""Another program can give a message any id of 64 bits. All methods take such a message."""

import pytest

from qstore import StaleReceipt
from tests.support.backends import Backend
from tests.support.events import claim, event


def test_localqueue_takes_a_message_with_a_negative_id(backend: Backend) -> None:
    queue, id = backend.localqueue(), -(2**63)
    backend.sql("localqueue", "UPDATE {messages} SET id = ? WHERE id = ?", id, queue.send("text"))
    [first] = queue.receive()
    queue.extend(first, strict=True)
    queue.nack(first.receipt_handle)
    [second] = queue.receive()
    with pytest.raises(StaleReceipt):
        queue.ack(first)
    queue.dead_letter(second)
    assert queue.redrive([id]) == 1
    queue.ack_many(queue.receive())
    assert not queue.delete(id)


def test_transport_takes_a_message_with_a_negative_seq(backend: Backend) -> None:
    transport, seq = backend.transport(), -(2**63)
    backend.sql("transport", "UPDATE {messages} SET seq = ? WHERE seq = ?", seq, transport.publish("g", event("e")))
    transport.nack(transport.extend(claim(transport)))
    transport.dead_letter(claim(transport))
    assert transport.redrive() == 1
    lease = claim(transport)
    assert lease.seq == seq
    transport.ack_many([lease])
    assert not transport.delete(seq)
