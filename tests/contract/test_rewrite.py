"""Changing a message that waits for its first delivery."""

from typing import Any

import pytest

from qstore import Event, InvalidInput
from tests.contract.either_queue import Queue
from tests.support.backends import Backend


@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_only_a_message_without_a_delivery_is_rewritten(shared_backend: Backend, store: str) -> None:
    queue = Queue(shared_backend, store, has_expired=False)
    repository = queue.repository
    new, late = (Event(kind=kind) if store == "transport" else {"kind": kind} for kind in ("new", "late"))
    id = repository.peek()[0].id
    assert not repository.rewrite(id + 1, new)
    repository.give_back(queue.take())
    assert repository.rewrite(id, new)
    message: Any = queue.take()
    assert not repository.rewrite(id, late)
    repository.nack(message)
    assert not repository.rewrite(id, late)
    assert [(each.id, each.payload) for each in repository.peek()] == [(id, new)]
    with pytest.raises(InvalidInput):
        repository.rewrite(id, object())
