"""Leases, messages and pages are immutable, can be copied, and decode their payload once, on first access."""

import copy
import pickle
from dataclasses import FrozenInstanceError
from typing import Any

import pytest

from qstore import Event, LocalKvRepository, ScanPage
from tests.support.backends import Backend
from tests.support.events import claim, event


def _records(backend: Backend) -> dict[str, Any]:
    transport, kv, queue = backend.transport(), backend.localkv(), backend.localqueue()
    transport.publish("g", event("a"))
    kv.put("k", b"v")
    queue.send({"a": [1]})
    return {"lease": claim(transport), "page": kv.scan_prefix(""), "message": queue.receive()[0]}


FIELDS = {
    "lease": ("seq", "group_id", "event", "worker_id", "lock_expiry", "other"),
    "page": ("items", "next_cursor", "other"),
    "message": ("id", "receipt_handle", "attempt", "payload_type", "payload_data", "payload", "other"),
}


def test_a_record_is_frozen_and_slotted(checking_backend: Backend) -> None:
    for record, it in _records(checking_backend).items():
        assert not hasattr(it, "__dict__")
        for name in FIELDS[record]:
            with pytest.raises((FrozenInstanceError, AttributeError, TypeError)):
                setattr(it, name, 1)
            if name != "other":
                getattr(it, name)


def test_an_event_is_decoded_once_on_first_access(checking_backend: Backend) -> None:
    decoded: list[Any] = []

    class Watched(Event):
        def model_post_init(self, _context: Any) -> None:
            decoded.append(self)

    transport = checking_backend.transport(event_type=Watched)
    transport.publish("g", Watched(kind="a"))
    decoded.clear()
    lease = claim(transport)
    assert decoded == []
    assert lease.event is lease.event
    assert len(decoded) == 1


def test_an_extended_lease_has_its_event(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("h", event("b"))])
    first, second = claim(transport), claim(transport)
    assert first.event.kind == "a"
    assert transport.extend(first, 60).event is first.event
    assert transport.extend(second, 60).event.kind == "b"


def test_repr_of_a_lease_or_message_shows_no_payload(checking_backend: Backend) -> None:
    """Applications log leases and messages."""
    transport, queue = checking_backend.transport(), checking_backend.localqueue()
    transport.publish("g", event("private"))
    queue.send("private")
    lease, [message] = claim(transport), queue.receive()
    assert lease.event.kind == message.payload == "private"
    assert "private" not in repr(lease) + repr(message)


@pytest.mark.parametrize("asked", [False, True], ids=["before its event was asked for", "after"])
@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy], ids=["copy", "deepcopy"])
def test_a_copy_of_a_lease_is_valid(checking_backend: Backend, copied: Any, asked: bool) -> None:
    transport = checking_backend.transport()
    transport.publish("g", event("a"))
    lease = claim(transport)
    if asked:
        assert lease.event.kind == "a"
    twin = copied(lease)
    assert twin == lease
    assert twin.event == lease.event
    transport.ack(twin)
    assert transport.claim("w", 5) is None


def test_a_lease_page_or_message_can_be_pickled(checking_backend: Backend) -> None:
    """A worker can handle its messages in a `ProcessPoolExecutor`."""
    records = _records(checking_backend)
    pickled = pickle.loads(pickle.dumps(records))
    assert pickled == records
    assert pickled["lease"].event == records["lease"].event
    assert pickled["message"].payload == records["message"].payload == {"a": [1]}


def test_a_page_has_a_list_of_keys_with_values_and_a_cursor(checking_backend: Backend) -> None:
    kv: LocalKvRepository = checking_backend.localkv()
    kv.put_many({"a": b"1", "b": b"2"})
    first = kv.scan_prefix("", limit=1)
    assert first == ScanPage([("a", b"1")], first.next_cursor)
    assert kv.scan_prefix("", cursor=first.next_cursor) == ScanPage([("b", b"2")], None)
    assert kv.scan_prefix("") == ScanPage([("a", b"1"), ("b", b"2")], None)


def test_the_default_event_gets_an_id_and_keeps_additional_fields() -> None:
    one, other = Event(kind="a"), Event(kind="a")
    assert one.id != other.id
    assert len(one.id) == 32
    assert one.data == {}
    assert Event(kind="a", more=[1]).model_dump()["more"] == [1]  # type: ignore[call-arg]  # the model keeps additional fields
