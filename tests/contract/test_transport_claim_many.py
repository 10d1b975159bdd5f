"""`claim_many` leases the first message of several groups."""

import pytest

from qstore import InvalidInput, Lease, TransportRepository
from tests.contract.contents import unchanged
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, event


def kinds(leases: list[Lease]) -> list[str]:
    return [lease.event.kind for lease in leases]


def test_claim_many_returns_the_first_message_of_different_groups_in_claim_order(
    backend: Backend, clock: ManualClock
) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many((group, event(f"{group}{n}")) for n in (1, 2) for group in "abcde")
    for _ in "ba":
        transport.nack(claim(transport))  # a, then b
        clock.advance(1)
    leases = transport.claim_many("w", 4, 30)
    assert kinds(leases) == ["c1", "d1", "e1", "a1"]
    assert [lease.attempt for lease in leases] == [1, 1, 1, 2]
    assert {(lease.worker_id, lease.lock_expiry) for lease in leases} == {("w", clock.now + 30)}
    assert kinds(transport.claim_many("w", 4)) == ["b1"]
    assert transport.claim_many("w", 4) == []
    transport.ack_many(leases)
    clock.advance(1)
    assert kinds(transport.claim_many("w", 10)) == ["a2", "c2", "d2", "e2"]


@pytest.mark.parametrize("floor", range(5))
def test_claim_many_does_not_order_groups_by_priority(backend: Backend, floor: int) -> None:
    transport = backend.transport()
    priorities = [3, 0, 4, 1, 2, 4, 0, 3]
    transport.publish_many((f"g{n}", event(f"{n}"), priority) for n, priority in enumerate(priorities))
    expected = [f"{n}" for n, priority in enumerate(priorities) if priority >= floor]
    assert kinds(transport.claim_many("w", 2, 30, floor)) == expected[:2]
    assert kinds(transport.claim_many("w", 100, 30, floor)) == expected[2:]


def test_claim_many_skips_groups_in_flight_delayed_groups_and_low_priorities(
    backend: Backend, clock: ManualClock
) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("low", event("l"), 1), ("leased", event("i"), 4), ("delayed", event("d"), 4)])
    transport.publish_many([("high", event("h"), 3), ("high", event("h2"), 3)])
    claim(transport, floor=4)
    transport.nack(claim(transport, floor=4), delay=10)
    assert kinds(transport.claim_many("w", 10, 30, 2)) == ["h"]
    assert kinds(transport.claim_many("w", 10, 5)) == ["l"]
    clock.advance(11)
    assert sorted(kinds(transport.claim_many("w", 10))) == ["d", "l"]


def test_claim_many_takes_expired_leases(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many((group, event(group)) for group in "abc")
    transport.claim_many("crashed", 2, 10)
    clock.advance(11)
    again = transport.claim_many("w", 10)
    assert sorted((lease.event.kind, lease.attempt, lease.previous_lease_expired) for lease in again) == [
        ("a", 2, True),
        ("b", 2, True),
        ("c", 1, False),
    ]


@pytest.mark.parametrize("wrong", [0, -1, 1001, True, 1.0, None])
def test_claim_many_refuses_a_wrong_number_of_groups(checking_backend: Backend, wrong: int) -> None:
    transport: TransportRepository = checking_backend.transport()
    transport.publish("g", event("a"))
    with unchanged(checking_backend, "transport"), pytest.raises(InvalidInput, match="max_groups"):
        transport.claim_many("w", wrong)


def test_claims_of_one_call_see_the_same_time(file_backend: Backend, clock: ManualClock) -> None:
    """Otherwise a short lease could expire during the call, and the call would return the message again."""

    def ticking() -> float:
        clock.advance(1)
        return clock.now

    transport = file_backend.transport(clock=ticking)
    transport.publish_many([("a", event("1")), ("b", event("2"))])
    assert [lease.group_id for lease in transport.claim_many("w", 5, 0.5)] == ["a", "b"]
