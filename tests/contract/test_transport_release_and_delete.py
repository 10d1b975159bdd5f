"""`release` and `delete` of the transport, which operators use without a lease (lifecycle 7)."""

import pytest

from qstore import StaleLease
from tests.contract.contents import unchanged
from tests.contract.strictness import stale_if_joined
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, drained, event


def test_release_frees_a_message_whichever_worker_has_it(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    held = claim(transport, "stuck", 3600)
    assert transport.release(held.seq)
    lease = claim(transport)
    assert (lease.seq, lease.attempt, lease.previous_lease_expired) == (held.seq, 2, False)
    with pytest.raises(StaleLease):
        transport.ack(held)


def test_release_ends_a_delay_without_counting_an_attempt(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    held = claim(transport)
    transport.nack(held, delay=3600)
    assert transport.release(held.seq)
    lease = claim(transport)
    assert (lease.seq, lease.attempt) == (held.seq, 2)


def test_release_does_not_change_an_available_message(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    seqs = transport.publish_many([("g", event("a")), ("g", event("b"))])
    with unchanged(backend, "transport"):
        assert transport.release(seqs[0])
        assert transport.release(seqs[1])
    claim(transport, visibility=10)
    clock.advance(11)
    with unchanged(backend, "transport"):
        assert transport.release(seqs[0])
    assert claim(transport).previous_lease_expired


def test_delete_removes_a_message_in_any_state(backend: Backend) -> None:
    transport = backend.transport()
    seqs = transport.publish_many([("g", event(kind)) for kind in "abcd"])
    held = claim(transport, visibility=3600)
    assert transport.delete(seqs[2])
    assert transport.claim("w") is None
    assert transport.delete(held.seq)
    with stale_if_joined(backend):
        transport.ack(held)
    assert drained(transport) == ["b", "d"]
    assert backend.sql("transport", "SELECT * FROM {groups}") == []


def test_release_and_delete_return_false_for_a_missing_message(backend: Backend) -> None:
    transport = backend.transport()
    seq = transport.publish("g", event("a"))
    assert transport.delete(seq)
    assert not transport.delete(seq)
    assert not transport.release(seq)
    assert not transport.release(seq + 1)
