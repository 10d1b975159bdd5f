"""Messages that a worker returns before it has begun to handle them."""

from __future__ import annotations

from typing import Any

import pytest

from qstore import Event, InvalidType
from tests.support.backends import Backend


class Queue:
    """One of the two queues, with a message that its previous worker has lost or not."""

    def __init__(self, backend: Backend, store: str, *, has_expired: bool) -> None:
        self.store = store
        self.repository: Any = getattr(backend, store)()
        if store == "transport":
            self.repository.publish("a", Event(kind="placed"))
        else:
            self.repository.send("text")
        if has_expired:
            self.take(0.001)

    def take(self, visibility: float = 60) -> Any:
        if self.store == "transport":
            return self.repository.claim("worker", visibility, wait=60)
        return self.repository.receive(visibility_timeout=visibility, wait=60)[0]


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
