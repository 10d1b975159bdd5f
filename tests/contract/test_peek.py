"""Reading messages without a claim, and the store's time."""

import time
from typing import Any

import pytest

from qstore import Event, InvalidInput
from tests.contract.either_queue import Queue
from tests.support.backends import Backend

each_queue = pytest.mark.parametrize("store", ["transport", "localqueue"])


def state(queue: Queue) -> tuple[int, bool]:
    [message] = queue.repository.peek()
    return message.attempts, message.is_in_flight


@each_queue
def test_peek_shows_the_deliveries_and_changes_nothing(shared_backend: Backend, store: str) -> None:
    queue = Queue(shared_backend, store, has_expired=False)
    assert state(queue) == (0, False)
    message = queue.take()
    assert state(queue) == (1, True)
    queue.repository.give_back(message, delay=60)
    assert state(queue) == (0, False)
    id = queue.repository.peek()[0].id
    queue.repository.release(id)
    queue.repository.nack(queue.take(), delay=60)
    assert state(queue) == (1, False)
    queue.repository.release(id)
    queue.take(0.001)
    time.sleep(0.01)
    assert state(queue) == (2, False)
    message = queue.take()
    assert (message.attempt, state(queue)) == (3, (3, True))
    queue.repository.dead_letter(message)
    assert queue.repository.peek() == []


@each_queue
def test_peek_chooses_messages_by_id(shared_backend: Backend, store: str) -> None:
    queue: Any = getattr(shared_backend, store)()
    events: list[Any] = [Event(kind=f"ä{number}") for number in range(6)]
    if store == "transport":
        ids, payloads, group = queue.publish_many(("é", event) for event in events), events, "é"
    else:
        ids, payloads, group = queue.send_many(events), [event.model_dump() for event in events], None

    def found(*args: Any, **kwargs: Any) -> list[int]:
        return [ids.index(message.id) for message in queue.peek(*args, **kwargs)]

    assert [(each.group_id, each.payload) for each in queue.peek()] == [(group, each) for each in payloads]
    assert found(after=ids[1], limit=2) == [2, 3]
    some = [ids[5], ids[0], ids[2], ids[3], ids[0], ids[5] + 10]
    assert found(some) == [0, 2, 3, 5]
    assert found(some, limit=2) == [0, 2]
    assert found(some, after=ids[2]) == [3, 5]
    assert found([]) == found(after=2**63 - 1) == []
    with pytest.raises(InvalidInput, match="limit"):
        queue.peek(limit=0)


@pytest.mark.parametrize("store", ["transport", "localkv", "localqueue"])
def test_now_is_in_epoch_seconds_and_moves_on(shared_backend: Backend, store: str) -> None:
    repository = getattr(shared_backend, store)()
    before, first, second, after = time.time(), repository.now(), repository.now(), time.time()
    assert before - 0.001 < first <= second < after + 0.001
