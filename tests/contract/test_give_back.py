"""Messages that a worker returns before it has begun to handle them."""

import pytest

from qstore import InvalidType
from tests.contract.either_queue import Queue
from tests.support.backends import Backend


@pytest.mark.parametrize("has_expired", [False, True])
@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_message_that_is_given_back_looks_as_if_it_was_not_delivered(
    shared_backend: Backend, store: str, has_expired: bool
) -> None:
    queue = Queue(shared_backend, store, has_expired=has_expired)
    first = queue.take()
    queue.repository.give_back(first)
    second = queue.take()
    queue.repository.give_back(first)  # too late: nothing happens
    queue.repository.ack(second)
    assert (first.attempt, first.previous_lease_expired) == (1 + has_expired, has_expired)
    assert (second.attempt, second.previous_lease_expired) == (1 + has_expired, has_expired)
    with pytest.raises(InvalidType):
        queue.repository.give_back(None)


@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_extension_of_a_message_that_is_given_back_is_no_sign_of_a_crash(shared_backend: Backend, store: str) -> None:
    queue = Queue(shared_backend, store, has_expired=False)
    queue.repository.nack(queue.take())
    message = queue.take()
    queue.repository.give_back(queue.repository.extend(message, 90) or message)
    again = queue.take()
    assert (again.attempt, again.previous_lease_expired) == (2, False)


@pytest.mark.parametrize("has_expired", [False, True])
@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_message_that_is_given_back_twice_has_the_right_attempt(
    shared_backend: Backend, store: str, has_expired: bool
) -> None:
    queue = Queue(shared_backend, store, has_expired=has_expired)
    if not has_expired:
        queue.repository.nack(queue.take())
    queue.repository.nack(queue.take())
    message = queue.take()
    for _ in range(3):
        queue.repository.give_back(message)
    again = queue.take()
    assert (message.attempt, again.attempt, again.previous_lease_expired) == (3, 3, False)


def test_give_back_after_a_nack_restores_whether_the_previous_lease_expired(shared_backend: Backend) -> None:
    queue = Queue(shared_backend, "localqueue", has_expired=False)
    queue.repository.nack(queue.take())
    for has_expired in (False, True, True):
        message = queue.take()
        queue.repository.nack(message)
        queue.repository.give_back(message)
        assert queue.take(0.001).previous_lease_expired is has_expired
