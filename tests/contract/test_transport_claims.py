"""Which message a claim returns."""

from math import inf, nextafter

import pytest

from tests.contract.contents import unchanged
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, drained, event


def test_a_claim_of_an_empty_store_returns_none(backend: Backend) -> None:
    assert backend.transport().claim("w", 30) is None


def test_a_claim_that_finds_nothing_changes_nothing(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b")), ("low", event("c"))])
    claim(transport)
    with unchanged(backend, "transport"):
        clock.advance(1)
        assert transport.claim("w", 30, min_priority=1) is None


def test_a_claim_leases_the_message_and_updates_last_claimed_at(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    seq = transport.publish("g", event("a"))
    clock.advance(5)
    lease = claim(transport, "worker 1", 30)
    assert (lease.seq, lease.group_id, lease.worker_id, lease.lock_expiry) == (seq, "g", "worker 1", clock.now + 30)
    assert lease.event.kind == "a"
    assert backend.sql("transport", "SELECT locked_by, lock_expiry FROM {messages}") == [("worker 1", clock.now + 30)]
    assert backend.sql("transport", "SELECT last_claimed_at FROM {groups}") == [(clock.now,)]


def test_messages_of_a_group_are_delivered_in_the_order_of_publishing(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    kinds = [f"m{n}" for n in range(100)]
    transport.publish_many(("g", event(kind)) for kind in kinds)
    assert drained(transport) == kinds


def test_no_message_of_a_group_is_delivered_while_another_one_is_leased(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    lease = claim(transport)
    transport.publish("g", event("b"))
    transport.publish("h", event("c"))
    assert claim(transport).event.kind == "c"
    assert transport.claim("w", 30) is None
    transport.ack(lease)
    assert claim(transport).event.kind == "b"


def test_a_lease_is_valid_up_to_and_including_its_expiry(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    lease = claim(transport, "w1", 10)
    clock.now = lease.lock_expiry
    assert transport.claim("w2", 10) is None
    clock.now = nextafter(lease.lock_expiry, inf)
    again = claim(transport, "w2", 10)
    assert (again.seq, again.worker_id, again.event.kind) == (lease.seq, "w2", "a")


def test_the_message_of_a_crashed_worker_comes_before_the_rest_of_its_group(
    backend: Backend, clock: ManualClock
) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    claim(transport, "crashed", 10)
    clock.advance(11)
    assert drained(transport) == ["a", "b"]


def test_the_group_that_was_claimed_longest_ago_comes_first(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many((group, event(f"{group}{n}")) for group in "abc" for n in (1, 2))
    order = []
    for _ in range(6):
        clock.advance(1)
        lease = claim(transport)
        order.append(lease.event.kind)
        transport.ack(lease)
    assert order == ["a1", "b1", "c1", "a2", "b2", "c2"]


def test_a_group_that_was_never_claimed_comes_before_others(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("old", event("o1")), ("old", event("o2"))])
    transport.ack(claim(transport))
    clock.advance(3600)
    transport.publish("new", event("n1"))
    assert claim(transport).event.kind == "n1"


def test_groups_that_were_claimed_at_the_same_time_are_ordered_by_seq(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many((group, event(group)) for group in "zya")
    assert drained(transport) == ["z", "y", "a"]
    transport.publish_many((group, event(f"{group}{n}")) for group in "zya" for n in (1, 2))
    for _ in "zya":
        transport.ack(claim(transport))
    assert drained(transport) == ["z2", "y2", "a2"]


@pytest.mark.parametrize("floor", range(5))
def test_min_priority_skips_groups_with_a_lower_priority(backend: Backend, floor: int) -> None:
    transport = backend.transport()
    transport.publish_many((f"g{priority}", event(str(priority)), priority) for priority in range(5))
    assert drained(transport, floor) == [str(priority) for priority in range(floor, 5)]


def test_min_priority_does_not_change_the_order(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("low", event("low"), priority=1)
    transport.publish("high", event("high"), priority=4)
    assert drained(transport, floor=1) == ["low", "high"]


def test_skipped_groups_are_delivered_when_min_priority_is_lower(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("low", event("low"))
    transport.publish("high", event("high"), priority=4)
    assert drained(transport, floor=4) == ["high"]
    assert drained(transport, floor=1) == []
    assert drained(transport) == ["low"]


def test_no_group_starves_after_the_clock_was_ahead_and_is_corrected(backend: Backend, clock: ManualClock) -> None:
    """Otherwise the group would wait until the time that the clock had shown."""
    transport = backend.transport(clock=clock)
    transport.publish_many(("ahead", event("a")) for _ in range(3))
    clock.advance(10 * 366 * 86_400)
    transport.ack(claim(transport))
    clock.advance(-10 * 366 * 86_400)
    transport.publish_many(("busy", event("b")) for _ in range(10))
    served = []
    for _ in range(8):
        clock.advance(1)
        lease = claim(transport)
        served.append(lease.event.kind)
        transport.ack(lease)
    assert "a" in served


def test_a_last_claimed_at_in_the_future_counts_as_now(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("a", event("a")), ("b", event("b")), ("c", event("c"))])
    backend.sql("transport", "UPDATE {groups} SET last_claimed_at = ? WHERE group_id = 'a'", clock.now + 100)
    backend.sql("transport", "UPDATE {groups} SET last_claimed_at = ? WHERE group_id = 'b'", clock.now)
    backend.sql("transport", "UPDATE {groups} SET last_claimed_at = ? WHERE group_id = 'c'", clock.now + 50)
    assert drained(transport) == ["a", "b", "c"]


def test_a_message_without_group_row_is_delivered_after_the_next_publish_to_its_group(backend: Backend) -> None:
    """The reference implementation joins the two tables. qstore itself writes both rows in one transaction."""
    transport = backend.transport()
    sql = "INSERT INTO {messages} (group_id, event) VALUES ('g', ?)"
    backend.sql("transport", sql, event("orphan").model_dump_json())
    assert transport.claim("w", 30) is None
    transport.publish("g", event("b"))
    assert drained(transport) == ["orphan", "b"]


@pytest.mark.exhaustive_if(backend=["async session", "asyncpg session", "mysql session"])
@pytest.mark.parametrize("floor", [0, 2])
def test_of_many_groups_with_expired_leases_the_one_claimed_longest_ago_comes_first(
    backend: Backend, clock: ManualClock, floor: int
) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many((f"g{n}", event(str(n)), n % 5) for n in range(1200))
    expired = "UPDATE {messages} SET locked_by = 'w', lock_expiry = ? - seq"
    backend.by_hand("transport", expired, clock.now - 1)
    backend.sql("transport", "UPDATE {groups} SET last_claimed_at = 5")
    backend.sql("transport", "UPDATE {groups} SET last_claimed_at = 3 WHERE group_id IN ('g1', 'g2', 'g3')")
    transport.publish("new", event("new"), priority=4)
    kinds = [claim(transport, floor=floor).event.kind for _ in range(4)]
    assert kinds == (["new", "1", "2", "3"] if floor == 0 else ["new", "2", "3", "4"])


def test_a_message_with_a_worker_but_no_lock_expiry_is_skipped(file_backend: Backend) -> None:
    """No operation creates such a row. The reference statement skips it and returns the next message."""
    transport = file_backend.transport()
    transport.publish_many([("g", event("odd")), ("g", event("b"))])
    file_backend.sql("transport", "UPDATE {messages} SET locked_by = 'x' WHERE seq = (SELECT min(seq) FROM {messages})")
    assert drained(transport) == ["b"]
