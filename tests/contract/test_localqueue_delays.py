"""Delayed messages and extended visibility timeouts of the localqueue (lifecycle 1)."""

import pytest

from qstore import InvalidInput, StaleReceipt
from tests.support.backends import Backend, ManualClock
from tests.support.events import received_twice


def test_delayed_message_is_received_after_its_delay_and_then_has_its_old_place(
    backend: Backend, clock: ManualClock
) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("delayed", delay=10)
    assert queue.send_many(["also", "delayed too"], delay=20)
    assert queue.receive(10) == []
    clock.advance(9.999)
    assert queue.receive(10) == []
    queue.send("later")
    clock.advance(0.001)
    assert [message.payload for message in queue.receive(10)] == ["delayed", "later"]


def test_delayed_message_is_not_received_before_its_delay(backend: Backend) -> None:
    queue = backend.localqueue()
    queue.send("delayed", delay=3600)
    queue.send("now")
    assert [message.payload for message in queue.receive(10)] == ["now"]


def test_nack_with_a_delay_hides_the_message_until_then(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text")
    [message] = queue.receive()
    queue.nack(message, delay=5)
    clock.advance(4.999)
    assert queue.receive() == []
    clock.advance(0.001)
    [again] = queue.receive()
    assert again.attempt == 2


def test_extend_keeps_the_message_and_its_receipt(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text")
    [message] = queue.receive(visibility_timeout=10)
    clock.advance(9)
    queue.extend(message, 10)
    clock.advance(9)
    assert queue.receive() == []
    queue.ack(message)
    clock.advance(10)
    assert queue.receive() == []


def test_extend_of_a_message_that_is_gone_or_was_delivered_again_is_refused(backend: Backend) -> None:
    queue = backend.localqueue()
    first, second = received_twice(queue)
    with pytest.raises(StaleReceipt, match="delivered again"):
        queue.extend(first)
    queue.extend(second, 60)
    queue.ack(second)
    for message in (second, second.receipt_handle, "no receipt"):
        with pytest.raises(StaleReceipt, match="no longer exists"):
            queue.extend(message)


def test_messages_and_receipt_handles_are_accepted_alike(backend: Backend) -> None:
    queue = backend.localqueue()
    queue.send_many(["a", "b", "c", "d"])
    first, second, *others = queue.receive(4)
    queue.ack(first)
    queue.nack(second)
    queue.ack_many([others[0], others[1].receipt_handle])
    assert [message.payload for message in queue.receive(4)] == ["b"]


def test_negative_delay_is_refused(backend: Backend) -> None:
    queue = backend.localqueue()
    with pytest.raises(InvalidInput):
        queue.send("text", delay=-1)
    assert queue.receive() == []
