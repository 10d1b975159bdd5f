"""`attempt` and `previous_lease_expired` of a lease (lifecycle 2)."""

from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, event


def test_attempt_is_one_for_the_first_delivery(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("g", event("b")), ("h", event("c"))])
    for _ in range(3):
        lease = claim(transport)
        assert (lease.attempt, lease.previous_lease_expired) == (1, False)
        transport.ack(lease)


def test_attempt_counts_each_way_in_which_a_delivery_can_end(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    found = []
    for end in ("nack", "expiry", "expiry", "delay", "extend and expiry", "nack", "nothing"):
        lease = claim(transport, visibility=10)
        found.append((lease.attempt, lease.previous_lease_expired))
        if end == "nack":
            transport.nack(lease)
        elif end == "delay":
            transport.nack(lease, delay=5)
            clock.advance(6)
        elif end == "extend and expiry":
            extended = transport.extend(lease, 30)
            assert (extended.attempt, extended.previous_lease_expired) == found[-1]
            clock.advance(31)
        elif end == "expiry":
            clock.advance(11)
    assert found == [(1, False), (2, False), (3, True), (4, True), (5, False), (6, True), (7, False)]


def test_next_message_of_a_group_starts_with_attempt_one(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b")), ("g", event("c"))])
    transport.nack(claim(transport))
    claim(transport, visibility=10)
    clock.advance(11)
    lease = claim(transport)
    assert lease.attempt == 3
    transport.ack(lease)
    lease = claim(transport)
    assert (lease.event.kind, lease.attempt, lease.previous_lease_expired) == ("b", 1, False)


def test_message_after_an_ack_by_another_program_starts_with_attempt_one(backend: Backend, clock: ManualClock) -> None:
    """The program knows only the format's statements."""
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    for _ in range(3):
        transport.nack(claim(transport))
    backend.sql("transport", "DELETE FROM {messages} WHERE seq = ?", claim(transport).seq)
    clock.advance(31)  # on a server, the group stays leased until then
    lease = claim(transport)
    assert (lease.event.kind, lease.attempt, lease.previous_lease_expired) == ("b", 1, False)


def test_late_nack_counts_the_delivery_once(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    late = claim(transport, visibility=10)
    clock.advance(11)
    transport.nack(late)
    lease = claim(transport)
    assert (lease.attempt, lease.previous_lease_expired) == (2, False)


def test_each_group_has_its_own_count(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("h", event("b"))])
    found = []
    for nacked in ("a", "b", "a", "b", "a"):
        clock.advance(1)
        lease = claim(transport)
        found.append((lease.event.kind, lease.attempt))
        assert lease.event.kind == nacked
        transport.nack(lease)
    assert found == [("a", 1), ("b", 1), ("a", 2), ("b", 2), ("a", 3)]
