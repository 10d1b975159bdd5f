"""The order of groups that were drained and come back, on SQLite."""

import pytest

from qstore import TransportRepository
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, event


def turn(backend: Backend, group_id: str) -> float:
    """Return the `last_claimed_at` of a group."""
    [(last_claimed_at,)] = backend.sql("transport", "SELECT last_claimed_at FROM {groups} WHERE group_id = ?", group_id)
    return float(last_claimed_at)


def remembered(backend: Backend) -> list[str]:
    """Return the drained groups whose `last_claimed_at` is stored."""
    known = "SELECT group_id FROM {groups}"
    query = f"SELECT group_id FROM {{group_schedule}} WHERE id <> 0 AND group_id NOT IN ({known})"
    return [group_id for (group_id,) in backend.sql("transport", query)]


def publish_waiting(transport: TransportRepository, clock: ManualClock) -> None:
    """Add the group `waiting`, which was claimed now and has a free message, and move the clock."""
    transport.publish("waiting", event("waiting"))
    transport.nack(claim(transport))
    clock.advance(1)


def handle(transport: TransportRepository, group_id: str) -> None:
    """Publish a message to a new group, claim it and ack it. This drains the group."""
    transport.publish(group_id, event(group_id))
    lease = claim(transport)
    assert lease.group_id == group_id
    transport.ack(lease)


def test_a_drained_group_that_comes_back_is_behind_a_group_that_was_claimed_before_it(
    file_backend: Backend, clock: ManualClock
) -> None:
    transport = file_backend.transport(clock=clock)
    publish_waiting(transport, clock)
    claimed_at = clock.now
    handle(transport, "returning")
    clock.advance(1)
    transport.publish("returning", event("next step"))
    assert turn(file_backend, "returning") == claimed_at
    assert [claim(transport).group_id for _ in range(2)] == ["waiting", "returning"]


def test_groups_that_publish_their_next_step_after_each_ack_starve_no_group(
    file_backend: Backend, clock: ManualClock
) -> None:
    """With N groups that were claimed before, each of them that waits is served within N+1 claims."""
    transport = file_backend.transport(clock=clock)
    groups = [f"g{number}" for number in range(5)]
    transport.publish_many([(group, event("step")) for group in groups])
    transport.publish_many([("g3", event("many messages"))] * 40)
    served = []
    for _ in range(40):
        clock.advance(1)
        lease = claim(transport)
        served.append(lease.group_id)
        transport.ack(lease)
        if lease.group_id != "g3":
            transport.publish(lease.group_id, event("next step"))
    for first in range(5, len(served) - len(groups)):
        assert set(served[first : first + len(groups) + 1]) == set(groups), served


def test_a_new_group_comes_before_a_drained_group_that_comes_back(file_backend: Backend, clock: ManualClock) -> None:
    transport = file_backend.transport(clock=clock)
    publish_waiting(transport, clock)
    handle(transport, "returning")
    transport.publish("returning", event("next step"))
    transport.publish("new", event("first step"))
    assert [claim(transport).group_id for _ in range(3)] == ["new", "waiting", "returning"]


def test_a_drained_group_is_forgotten_at_once_if_no_group_waits_that_was_claimed_before_it(
    file_backend: Backend, clock: ManualClock
) -> None:
    transport = file_backend.transport(clock=clock)
    handle(transport, "only")
    assert remembered(file_backend) == []
    transport.publish("only", event("next step"))
    assert turn(file_backend, "only") == 0


def test_drained_groups_are_forgotten_when_the_group_that_waited_is_drained(
    file_backend: Backend, clock: ManualClock
) -> None:
    transport = file_backend.transport(clock=clock)
    publish_waiting(transport, clock)
    handle(transport, "a")
    handle(transport, "b")
    assert remembered(file_backend) == ["a", "b"]
    clock.advance(1)
    transport.ack(claim(transport))
    assert remembered(file_backend) == []


def test_a_drained_group_is_new_again_ten_minutes_after_its_last_claim(
    file_backend: Backend, clock: ManualClock
) -> None:
    transport = file_backend.transport(clock=clock)
    publish_waiting(transport, clock)
    claimed_at = clock.now
    for group in ("a", "b"):
        handle(transport, group)
    clock.advance(599)
    transport.publish("a", event("next step"))
    clock.advance(1)
    transport.publish("b", event("next step"))
    assert (turn(file_backend, "a"), turn(file_backend, "b")) == (claimed_at, 0)


@pytest.mark.exhaustive_if(file_backend="async session")
@pytest.mark.slow  # handles thousands of messages
def test_thousands_of_groups_with_one_message_each_leave_nothing_behind(
    file_backend: Backend, clock: ManualClock
) -> None:
    transport = file_backend.transport(clock=clock)
    for number in range(2000):
        clock.advance(1)
        handle(transport, f"g{number}")
    assert remembered(file_backend) == []


def test_while_a_group_waits_only_the_groups_of_the_last_ten_minutes_are_remembered(
    file_backend: Backend, clock: ManualClock
) -> None:
    transport = file_backend.transport(clock=clock)
    publish_waiting(transport, clock)
    for number in range(100):
        clock.advance(60)
        handle(transport, f"g{number}")
    assert remembered(file_backend) == [f"g{number}" for number in range(90, 100)]


def test_a_group_row_of_a_program_that_only_knows_the_format_is_new(file_backend: Backend, clock: ManualClock) -> None:
    transport = file_backend.transport(clock=clock)
    publish_waiting(transport, clock)
    handle(transport, "returning")
    file_backend.by_hand("transport", "INSERT INTO {messages} (group_id, event) VALUES ('returning', 'null')")
    file_backend.by_hand("transport", "INSERT OR IGNORE INTO {groups} (group_id, priority) VALUES ('returning', 0)")
    assert turn(file_backend, "returning") == 0
    assert claim(transport).group_id == "returning"


def test_after_the_clock_was_ahead_a_group_is_served_while_another_group_is_busy(
    settling_backend: Backend, clock: ManualClock
) -> None:
    """A last_claimed_at in the future counts as now. Otherwise the group would have to wait until that time."""
    transport = settling_backend.transport(clock=clock)
    transport.publish_many([("unlucky", event("1")), ("unlucky", event("2"))])
    clock.advance(86_400)
    transport.ack(claim(transport))
    clock.advance(-86_400)
    transport.publish_many([("busy", event("step"))] * 3)
    served = []
    for _ in range(2):
        lease = claim(transport)
        served.append(lease.group_id)
        transport.ack(lease)
    assert served == ["busy", "unlucky"]


def test_claims_with_min_priority_let_no_drained_group_overtake_a_waiting_one(
    backend: Backend, clock: ManualClock
) -> None:
    transport = backend.transport(clock=clock)
    publish_waiting(transport, clock)
    handle(transport, "returning")
    transport.publish("urgent", event("fails"), priority=4)
    for attempt in (1, 2, 3):
        clock.advance(1)
        lease = transport.claim("w", min_priority=4)
        assert lease is not None
        assert lease.attempt == attempt
        transport.nack(lease)
    transport.publish("returning", event("next step"))
    assert [claim(transport).group_id for _ in range(3)] == ["waiting", "returning", "urgent"]
