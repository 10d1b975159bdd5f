"""`ack_many` of transport and localqueue acks all messages in one transaction, or none if one of them is stale."""

from typing import Any

import pytest

from qstore import InvalidType, StaleLease, StaleReceipt
from tests.contract.contents import unchanged
from tests.contract.strictness import stale_if_joined
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, drained, event, received_twice


def test_ack_many_acks_all_leases_and_nothing_else(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([(group, event(group + str(n))) for n in range(2) for group in "abc"])
    leases = [claim(transport) for _ in range(3)]
    transport.ack_many(iter(leases[:2]))
    transport.ack(leases[2])
    assert drained(transport) == ["a1", "b1", "c1"]
    assert backend.sql("transport", "SELECT * FROM {groups}") == []


def test_ack_many_without_strict_ignores_missing_messages(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("a", event("a")), ("b", event("b"))])
    gone, there = claim(transport), claim(transport)
    transport.ack(gone)
    transport.ack_many([gone, there, there], strict=False)
    transport.ack_many([])
    assert backend.sql("transport", "SELECT * FROM {messages}") == []


def test_ack_many_with_one_stale_lease_acks_none(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("a", event("a")), ("b", event("b"))])
    late = claim(transport, visibility=5)
    clock.advance(10)
    leases = [claim(transport, visibility=50), claim(transport, visibility=50)]
    good = [lease for lease in leases if lease.seq != late.seq]
    with unchanged(backend, "transport"), pytest.raises(StaleLease) as refused:
        transport.ack_many([*good, late])
    assert refused.value.seq == late.seq
    transport.ack_many(leases)
    assert backend.sql("transport", "SELECT * FROM {messages}") == []


def test_ack_many_with_a_lease_from_before_its_extension_acks_none(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("a", event("a")), ("b", event("b"))])
    old, other = claim(transport), claim(transport)
    new = transport.extend(old, 100)
    for leases in ([other, old, new], [other, new, old]):
        with unchanged(backend, "transport"), pytest.raises(StaleLease):
            transport.ack_many(leases)
    transport.ack_many([new, other, new])
    with stale_if_joined(backend):
        transport.ack_many([new, old])  # the message is gone


def test_ack_many_acks_messages_that_were_claimed_together_or_none(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([(group, event(group)) for group in "abc"])
    leases = transport.claim_many("w", 3, 5)
    clock.advance(10)
    again = claim(transport, visibility=50)
    with unchanged(backend, "transport"), pytest.raises(StaleLease) as refused:
        transport.ack_many(leases)
    assert refused.value.seq == again.seq
    transport.ack(again)
    transport.ack_many(leases, strict=False)
    assert drained(transport) == []


def test_ack_many_acks_all_receipts_and_nothing_else(backend: Backend) -> None:
    queue = backend.localqueue()
    queue.send_many(["a", "b", "c", "d"])
    received = [message.receipt_handle for message in queue.receive(3)]
    queue.ack(received[1])
    queue.ack_many(iter([*received, "1", "7:nobody's"]), strict=False)
    queue.ack_many([])
    assert backend.sql("localqueue", "SELECT payload_data FROM {messages}") == [("d",)]


def test_ack_many_with_one_stale_receipt_acks_none(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send_many(["a", "b"])
    [late] = queue.receive(visibility_timeout=5)
    clock.advance(10)
    handles = [message.receipt_handle for message in queue.receive(2)]
    good = [handle for handle in handles if not handle.startswith(f"{late.id}:")]
    with unchanged(backend, "localqueue"), pytest.raises(StaleReceipt) as refused:
        queue.ack_many([*good, late.receipt_handle])
    assert refused.value.id == late.id
    queue.ack_many(handles)
    assert backend.sql("localqueue", "SELECT * FROM {messages}") == []


def test_ack_many_with_an_earlier_receipt_of_the_same_message_acks_none(backend: Backend) -> None:
    queue = backend.localqueue()
    old, new = received_twice(queue)
    for messages in ([old, new], [new, old]):
        with unchanged(backend, "localqueue"), pytest.raises(StaleReceipt):
            queue.ack_many(messages)
    queue.ack_many([new, new])
    with stale_if_joined(backend):
        queue.ack_many([new, old])  # the message is gone


def test_ack_many_refuses_a_single_lease_or_receipt(backend: Backend) -> None:
    lease: Any = None
    transport, queue = backend.transport(), backend.localqueue()
    wrongs: list[Any] = [lease, "1:a", 5]
    for wrong in wrongs:
        with pytest.raises(InvalidType, match="leases"):
            transport.ack_many(wrong)
        with pytest.raises(InvalidType, match="messages"):
            queue.ack_many(wrong)
    with pytest.raises(InvalidType, match="lease"):
        transport.ack_many([lease])
