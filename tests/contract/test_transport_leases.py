"""`ack`, `nack` and `extend` of the transport, and how they detect stale leases."""

from collections.abc import Callable
from datetime import timedelta
from math import inf, nextafter
from typing import Any

import pytest

from qstore import Lease, StaleLease, TransportRepository
from tests.contract.contents import unchanged
from tests.contract.strictness import stale_if_joined
from tests.support.backends import Backend, ManualClock, every_backend
from tests.support.events import claim, drained, event

Settle = Callable[[TransportRepository, Lease], Any]

SETTLE: dict[str, Settle] = {
    "ack": lambda transport, lease: transport.ack(lease),
    "nack": lambda transport, lease: transport.nack(lease),
    "park": lambda transport, lease: transport.nack(lease, delay=5),
    "extend": lambda transport, lease: transport.extend(lease, 5),
}
settle_each = pytest.mark.parametrize("settle", SETTLE.values(), ids=SETTLE)


def test_ack_removes_the_message_and_keeps_a_group_with_other_messages(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("g", event("b")), ("h", event("c"))])
    transport.ack(claim(transport))
    assert backend.sql("transport", "SELECT group_id FROM {groups} ORDER BY 1") == [("g",), ("h",)]
    assert drained(transport) == ["c", "b"]


def test_ack_of_the_last_message_removes_only_its_group(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("h", event("c"))])
    transport.ack(claim(transport))
    assert backend.sql("transport", "SELECT group_id FROM {groups}") == [("h",)]


def test_nack_frees_the_message_at_once_and_keeps_last_claimed_at(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b")), ("h", event("c"))])
    lease = claim(transport)
    clock.advance(1)
    transport.nack(lease)
    sql = "SELECT locked_by, lock_expiry FROM {messages} WHERE seq = ?"
    assert backend.sql("transport", sql, lease.seq) == [(None, None)]
    assert backend.sql("transport", "SELECT last_claimed_at FROM {groups} WHERE group_id = 'g'") == [(clock.now - 1,)]
    assert drained(transport) == ["c", "a", "b"]


@pytest.mark.parametrize("nothing", [0, 0.0, -0.0, timedelta(0)])
def test_nack_with_a_delay_of_zero_does_not_park(backend: Backend, nothing: float | timedelta) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"))
    transport.nack(claim(transport), delay=nothing)
    assert backend.sql("transport", "SELECT locked_by, lock_expiry FROM {messages}") == [(None, None)]


@pytest.mark.parametrize("delay", [10, 0.25, timedelta(seconds=10)])
def test_nack_with_a_delay_parks_the_message_and_blocks_its_group_until_then(
    backend: Backend, clock: ManualClock, delay: float | timedelta
) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b")), ("h", event("c"))])
    lease = claim(transport)
    clock.advance(1)
    transport.nack(lease, delay=delay)
    end = clock.now + (delay.total_seconds() if isinstance(delay, timedelta) else delay)
    sql = "SELECT locked_by, lock_expiry FROM {messages} WHERE seq = ?"
    assert backend.sql("transport", sql, lease.seq) == [("__parked__", end)]
    assert drained(transport) == ["c"]
    clock.now = end
    assert transport.claim("w", 30) is None
    clock.now = nextafter(end, inf)
    assert drained(transport) == ["a", "b"]


def test_a_message_with_the_shortest_delay_is_delayed(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    transport.nack(claim(transport), delay=5e-324)
    assert backend.sql("transport", "SELECT locked_by FROM {messages}") == [("__parked__",)]
    assert transport.claim("w", 30) is None
    clock.advance(0.001)
    assert drained(transport) == ["a"]


@pytest.mark.parametrize("visibility", [10, 0.25, timedelta(minutes=1)])
def test_extend_returns_a_lease_that_starts_now(
    backend: Backend, clock: ManualClock, visibility: float | timedelta
) -> None:
    transport = backend.transport(clock=clock)
    seq = transport.publish("g", event("a"))
    lease = claim(transport, "w1", 5)
    clock.advance(1)
    longer = transport.extend(lease, visibility)
    end = clock.now + (visibility.total_seconds() if isinstance(visibility, timedelta) else visibility)
    assert (longer.seq, longer.group_id, longer.worker_id, longer.lock_expiry) == (seq, "g", "w1", end)
    assert longer.event == lease.event
    assert backend.sql("transport", "SELECT locked_by, lock_expiry FROM {messages}") == [("w1", end)]
    clock.now = end
    assert transport.claim("w2", 30) is None
    transport.ack(longer)
    assert backend.sql("transport", "SELECT * FROM {groups}") == []


def test_extend_does_not_change_last_claimed_at(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    lease = claim(transport)
    clock.advance(1)
    transport.extend(lease, 10)
    assert backend.sql("transport", "SELECT last_claimed_at FROM {groups}") == [(clock.now - 1,)]


@settle_each
@every_backend
def test_the_old_lease_is_stale_after_an_extend(backend: Backend, clock: ManualClock, settle: Settle) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    lease = claim(transport)
    clock.advance(1)
    transport.extend(lease, 30)
    _assert_stale(backend, transport, lease, settle)


@settle_each
def test_a_late_worker_cannot_change_a_message_that_another_worker_has(
    backend: Backend, clock: ManualClock, settle: Settle
) -> None:
    """The reference implementation compares only `seq`. There, the late worker would delete the message of worker 2."""
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    late = claim(transport, "w1", 5)
    clock.advance(6)
    held = claim(transport, "w2", 30)
    assert held.seq == late.seq
    _assert_stale(backend, transport, late, settle)
    assert transport.claim("w3", 30) is None
    transport.ack(held)
    assert drained(transport) == ["b"]


@settle_each
def test_an_earlier_lease_of_the_same_worker_is_stale(backend: Backend, clock: ManualClock, settle: Settle) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    late = claim(transport, "w", 5)
    clock.advance(6)
    claim(transport, "w", 5)
    _assert_stale(backend, transport, late, settle)


@settle_each
@pytest.mark.parametrize("delay", [0, 60])
def test_a_lease_is_stale_after_a_nack_of_its_message(backend: Backend, settle: Settle, delay: float) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"))
    lease = claim(transport)
    transport.nack(lease, delay=delay)
    _assert_stale(backend, transport, lease, settle)


@settle_each
def test_an_expired_lease_is_valid_until_another_worker_claims_the_message(
    backend: Backend, clock: ManualClock, settle: Settle
) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("h", event("b"))])
    late = claim(transport, "w1", 5)
    claim(transport, "w2", 5)
    clock.advance(3600)
    settle(transport, late)
    locked = backend.sql("transport", "SELECT locked_by FROM {messages} WHERE seq = ?", late.seq)
    found = locked[0][0] if locked else "gone"
    expected = {"ack": "gone", "nack": None, "park": "__parked__", "extend": "w1"}
    assert found == next(expected[name] for name, each in SETTLE.items() if each is settle)


@pytest.mark.parametrize("settle", [SETTLE["ack"], SETTLE["nack"], SETTLE["park"]], ids=["ack", "nack", "park"])
@pytest.mark.parametrize("deleted", [False, True], ids=["acked", "deleted by another hand"])
def test_ack_and_nack_of_a_missing_message_change_nothing(backend: Backend, settle: Settle, deleted: bool) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    lease = claim(transport)
    if deleted:
        backend.by_hand("transport", "DELETE FROM {messages} WHERE seq = ?", lease.seq)
    else:
        transport.ack(lease)
    with unchanged(backend, "transport"), stale_if_joined(backend):
        settle(transport, lease)


def test_a_second_ack_keeps_a_group_with_new_messages(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"))
    lease = claim(transport)
    transport.ack(lease)
    transport.publish("g", event("b"), priority=2)
    with stale_if_joined(backend):
        transport.ack(lease)
    assert drained(transport, floor=2) == ["b"]


def test_extend_of_a_missing_message_raises_stale_lease(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"))
    lease = claim(transport)
    transport.ack(lease)
    _assert_stale(backend, transport, lease, SETTLE["extend"])


def test_a_lease_is_valid_in_any_repository_of_the_store(backend: Backend) -> None:
    publisher, worker, sweeper = backend.transport(), backend.transport(), backend.transport()
    publisher.publish("g", event("a"))
    sweeper.ack(worker.extend(claim(worker), 60))
    assert backend.sql("transport", "SELECT * FROM {messages}") == []


@settle_each
def test_a_repository_can_be_used_after_a_stale_lease(backend: Backend, clock: ManualClock, settle: Settle) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    late = claim(transport, "w1", 5)
    clock.advance(6)
    held = claim(transport, "w2", 5)
    for _ in range(7):  # more often than the pool has connections
        with pytest.raises(StaleLease):
            settle(transport, late)
    transport.ack(held)
    assert transport.claim("w1", 5) is None


def _assert_stale(backend: Backend, transport: TransportRepository, lease: Lease, settle: Settle) -> None:
    with unchanged(backend, "transport"), pytest.raises(StaleLease, match=f"message {lease.seq}") as caught:
        settle(transport, lease)
    assert (caught.value.seq, caught.value.code) == (lease.seq, "QUEUE_OPERATION_FAILED")
