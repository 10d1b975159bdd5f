"""`previous_lease_expired` tells whether the worker that received a message before may have crashed (lifecycle)."""

from collections.abc import Callable
from typing import Any

import pytest

from qstore import LocalQueueRepository, ReceivedMessage
from tests.support.backends import Backend, ManualClock


def received(queue: LocalQueueRepository) -> ReceivedMessage:
    """Receive the only message for 10 seconds."""
    [message] = queue.receive(visibility_timeout=10)
    return message


def test_message_is_marked_if_its_visibility_timeout_expired(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text", delay=5)
    clock.advance(6)
    assert received(queue).previous_lease_expired is False
    for attempt in (2, 3):
        clock.advance(11)
        message = received(queue)
        assert (message.attempt, message.previous_lease_expired) == (attempt, True)


def test_message_is_marked_if_its_extended_visibility_timeout_expired(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text")
    message = received(queue)
    queue.nack(message)
    queue.extend(message, 20)  # a nack keeps the receipt, so the worker can take the message again
    clock.advance(21)
    assert received(queue).previous_lease_expired is True


@pytest.mark.parametrize(
    "give_back",
    [
        lambda queue, message: queue.nack(message),
        lambda queue, message: queue.nack(message, delay=5),
        lambda queue, message: queue.release(message.id),
    ],
    ids=["nack", "nack with a delay", "release"],
)
def test_message_that_was_given_back_is_not_marked(
    backend: Backend, clock: ManualClock, give_back: Callable[[Any, ReceivedMessage], object]
) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text")
    received(queue)
    clock.advance(11)
    give_back(queue, received(queue))
    clock.advance(11)
    assert received(queue).previous_lease_expired is False
    clock.advance(11)
    assert received(queue).previous_lease_expired is True


def test_release_after_the_visibility_timeout_does_not_hide_that_it_expired(
    backend: Backend, clock: ManualClock
) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text")
    id = received(queue).id
    clock.advance(11)
    assert queue.release(id)
    assert received(queue).previous_lease_expired is True


def test_lease_of_another_program_that_expired_is_marked(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text")
    queue.nack(received(queue))
    receive = "UPDATE {messages} SET visible_at = ?, attempt = attempt + 1, receipt_handle = 'other'"
    backend.by_hand("localqueue", receive, int(clock.now * 1000) + 10_000)
    clock.advance(11)
    message = received(queue)
    assert (message.attempt, message.previous_lease_expired) == (3, True)


def test_message_after_an_ack_by_another_program_starts_with_attempt_one(backend: Backend) -> None:
    """The program knows only the format's statements."""
    queue = backend.localqueue()
    queue.send("a")
    for _ in range(3):
        queue.nack(received(queue))
    id, _, receipt = received(queue).receipt_handle.partition(":")
    backend.sql("localqueue", "DELETE FROM {messages} WHERE id = ? AND receipt_handle = ?", int(id), receipt)
    queue.send("b")
    message = received(queue)
    assert (message.payload, message.attempt, message.previous_lease_expired) == ("b", 1, False)


def test_side_table_forgets_messages_that_were_acked_after_a_nack(file_backend: Backend) -> None:
    queue = file_backend.localqueue()
    for _ in range(20):
        queue.send("text")
        message = received(queue)
        queue.nack(message)
        queue.ack(message, strict=False)
    assert file_backend.sql("localqueue", "SELECT count(*) <= 2 FROM {given_back}") == [(1,)]
    queue.purge()
    assert file_backend.sql("localqueue", "SELECT * FROM {given_back}") == []
