"""`release` and `delete` of the localqueue, with which an operator acts on a message of any worker (lifecycle 7)."""

from typing import Any

import pytest

from qstore import InvalidInput, StaleReceipt
from tests.contract.strictness import stale_if_joined
from tests.support.backends import Backend


def test_release_makes_a_hidden_message_available_at_once(backend: Backend) -> None:
    queue = backend.localqueue()
    in_flight, delayed = queue.send("in flight"), queue.send("delayed", delay=3600)
    [message] = queue.receive(visibility_timeout=3600)
    assert queue.release(in_flight)
    assert queue.release(delayed)
    assert [(each.id, each.attempt) for each in queue.receive(10)] == [(in_flight, 2), (delayed, 1)]
    with pytest.raises(StaleReceipt):
        queue.ack(message)


def test_ack_without_strict_removes_a_released_message_until_it_is_delivered_again(backend: Backend) -> None:
    queue = backend.localqueue()
    id = queue.send("text")
    [message] = queue.receive(visibility_timeout=3600)
    assert queue.release(id)
    queue.ack(message, strict=False)
    assert queue.receive() == []


def test_delete_removes_a_message_whichever_worker_has_it(backend: Backend) -> None:
    queue = backend.localqueue()
    ids = queue.send_many(["in flight", "ready", "stays"])
    [message] = queue.receive(visibility_timeout=3600)
    assert queue.delete(ids[0])
    assert queue.delete(ids[1])
    with stale_if_joined(backend):
        queue.ack(message)
    assert [each.payload for each in queue.receive(10)] == ["stays"]


def test_release_and_delete_return_false_if_the_message_does_not_exist(backend: Backend) -> None:
    queue = backend.localqueue()
    id = queue.send("text")
    assert queue.delete(id)
    assert not queue.delete(id)
    assert not queue.release(id)
    assert not queue.release(id + 1)


@pytest.mark.parametrize("id", ["1", None, True, 1.0, 2**63, "1:receipt"])
def test_release_and_delete_refuse_what_is_not_an_id(backend: Backend, id: Any) -> None:
    queue = backend.localqueue()
    for method in (queue.release, queue.delete):
        with pytest.raises(InvalidInput, match="id"):
            method(id)
