"""Dead letters of the transport (lifecycle 3)."""

from typing import Any

import pytest

from qstore import InvalidInput, StaleLease
from tests.contract.contents import unchanged
from tests.contract.strictness import stale_if_joined
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, drained, event

LETTERS = "SELECT seq, group_id, priority, attempts, reason, dead_at FROM {dead_letters} ORDER BY seq"


def test_dead_letter_keeps_the_message_and_its_group_continues(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    seq, _, _ = transport.publish_many([("g", event("a"), 3), ("g", event("b")), ("h", event("c"))])
    transport.nack(claim(transport, floor=3))
    lease = claim(transport, floor=3)
    clock.advance(1)
    transport.dead_letter(lease, "cannot be parsed")
    assert backend.sql("transport", LETTERS) == [(seq, "g", 3, 2, "cannot be parsed", clock.now)]
    [(stored,)] = backend.sql("transport", "SELECT event FROM {dead_letters}")
    assert stored == lease.event.model_dump_json()
    assert drained(transport, 3) == ["b"]


def test_dead_letter_of_the_last_message_removes_its_group(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"))
    transport.dead_letter(claim(transport))
    assert backend.sql("transport", "SELECT * FROM {groups}") == []
    assert backend.sql("transport", "SELECT reason FROM {dead_letters}") == [("",)]


def test_redrive_returns_messages_to_their_old_places(backend: Backend) -> None:
    transport = backend.transport()
    seqs = transport.publish_many([("g", event(kind)) for kind in "abcd"])
    transport.dead_letter(claim(transport))
    transport.ack(claim(transport))
    transport.dead_letter(claim(transport))
    assert transport.redrive() == 2
    assert transport.redrive() == 0
    assert backend.sql("transport", "SELECT seq FROM {messages} ORDER BY seq") == [(seqs[0],), (seqs[2],), (seqs[3],)]
    assert drained(transport) == ["a", "c", "d"]


def test_redriven_message_starts_with_attempt_one(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    for _ in range(3):
        transport.nack(claim(transport))
    transport.dead_letter(claim(transport))
    transport.redrive()
    lease = claim(transport)
    assert (lease.event.kind, lease.attempt, lease.previous_lease_expired) == ("a", 1, False)


def test_redrive_in_front_of_a_message_that_was_tried_before_changes_neither_count(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish_many([("g", event("a")), ("g", event("b"))])
    transport.dead_letter(claim(transport))
    for _ in range(3):
        transport.nack(claim(transport))
    transport.redrive()
    lease = claim(transport)
    assert (lease.event.kind, lease.attempt) == ("a", 1)
    transport.ack(lease)
    lease = claim(transport)
    assert (lease.event.kind, lease.attempt) == ("b", 4)


@pytest.mark.parametrize("end", ["ack", "nack", "expiry"])
def test_redriven_message_comes_after_a_later_message_that_is_in_flight(
    backend: Backend, clock: ManualClock, end: str
) -> None:
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", event(kind)) for kind in "abc"])
    transport.dead_letter(claim(transport))
    in_flight = claim(transport, visibility=10)
    assert transport.redrive() == 1
    assert transport.claim("w") is None
    if end == "ack":
        transport.ack(in_flight)
    elif end == "nack":
        transport.nack(in_flight)
    else:
        clock.advance(11)
    lease = claim(transport)
    assert (lease.event.kind, lease.attempt, lease.previous_lease_expired) == ("a", 1, False)
    assert transport.claim("w") is None
    transport.ack(lease)
    lease = claim(transport)
    found = (lease.event.kind, lease.attempt, lease.previous_lease_expired)
    assert found == {"ack": ("c", 1, False), "nack": ("b", 2, False), "expiry": ("b", 2, True)}[end]


def test_redrive_restores_the_priority_of_a_group_without_messages(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"), priority=4)
    transport.dead_letter(claim(transport))
    transport.publish("g", event("b"), priority=1)
    transport.ack(claim(transport))
    transport.redrive()
    assert drained(transport, 4) == ["a"]


def test_chosen_dead_letters_are_redriven_or_deleted(backend: Backend) -> None:
    transport = backend.transport()
    seqs = transport.publish_many([(kind, event(kind)) for kind in "abcde"])
    for lease in transport.claim_many("w", 5):
        transport.dead_letter(lease)
    assert transport.redrive([seqs[1], seqs[1], 12345]) == 1
    assert transport.delete_dead_letters((seqs[0], seqs[1])) == 1
    assert transport.redrive([]) == transport.delete_dead_letters([]) == 0
    assert [row[0] for row in backend.sql("transport", LETTERS)] == seqs[2:]
    assert transport.delete_dead_letters() == 3
    assert drained(transport) == ["b"]


def test_redrive_leaves_a_dead_letter_whose_seq_another_program_has_used(backend: Backend) -> None:
    transport = backend.transport()
    seqs = transport.publish_many([(group, event(group)) for group in "abc"])
    for lease in transport.claim_many("w", 3):
        transport.dead_letter(lease)
    transport.publish("other", event("x"))
    backend.by_hand("transport", "INSERT INTO {messages} (seq, group_id, event) VALUES (?, 'other', 'y')", seqs[1])
    with unchanged(backend, "transport"):
        assert transport.redrive([seqs[1]]) == 0
    assert transport.redrive() == 2
    assert [row[0] for row in backend.sql("transport", LETTERS)] == [seqs[1]]
    assert backend.sql("transport", "SELECT group_id FROM {groups} ORDER BY 1") == [("a",), ("c",), ("other",)]
    transport.delete(seqs[1])
    assert sorted(drained(transport)) == ["a", "c", "x"]
    assert transport.redrive() == 1
    assert drained(transport) == ["b"]


def test_dead_letter_gets_another_seq_if_there_is_one_with_its_seq(backend: Backend) -> None:
    """Another program has copied a dead letter to the queue, and not deleted it."""
    transport = backend.transport()
    seq, _ = transport.publish_many([("g", event("a")), ("g", event("b"))])
    transport.dead_letter(claim(transport), "first")
    copy = "INSERT INTO {messages} (seq, group_id, event) SELECT seq, group_id, event FROM {dead_letters}"
    backend.by_hand("transport", copy)
    transport.dead_letter(claim(transport), "second")
    assert drained(transport) == ["b"]
    letters = [(row[0], row[4]) for row in backend.sql("transport", LETTERS)]
    assert letters == [(seq, "first"), (seq + 1, "second")]
    assert transport.redrive() == 2
    assert drained(transport) == ["a", "a"]


def test_seq_of_a_dead_letter_is_not_used_again(backend: Backend) -> None:
    transport = backend.transport()
    seq = transport.publish("g", event("a"))
    transport.dead_letter(claim(transport))
    assert transport.publish("g", event("b")) > seq
    transport.redrive()
    assert drained(transport) == ["a", "b"]


def test_dead_letter_with_a_stale_lease_changes_nothing(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"))
    late = claim(transport, "late", 10)
    clock.advance(11)
    claim(transport)
    with unchanged(backend, "transport"), pytest.raises(StaleLease):
        transport.dead_letter(late)
    assert backend.sql("transport", LETTERS) == []


def test_dead_letter_of_a_missing_message_does_nothing(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"))
    lease = claim(transport)
    transport.ack(lease)
    with stale_if_joined(backend):
        transport.dead_letter(lease)
    assert backend.sql("transport", LETTERS) == []


@pytest.mark.parametrize("reason", ["a\0b", "\ud800", None, b"bytes"])
def test_dead_letter_refuses_a_reason_that_is_not_text(checking_backend: Backend, reason: Any) -> None:
    transport = checking_backend.transport()
    transport.publish("g", event("a"))
    lease = claim(transport)
    with unchanged(checking_backend, "transport"), pytest.raises(InvalidInput, match="reason"):
        transport.dead_letter(lease, reason)


@pytest.mark.parametrize("seqs", ["1", 1, [None], [True], [2**63], ["1"]])
def test_wrong_seqs_are_refused(checking_backend: Backend, seqs: Any) -> None:
    transport = checking_backend.transport()
    for method in (transport.redrive, transport.delete_dead_letters):
        with pytest.raises(InvalidInput, match="seq"):
            method(seqs)


def test_an_expired_lease_cannot_be_extended_while_a_redriven_message_of_its_group_runs(backend, clock):
    transport = backend.transport(clock=clock)
    transport.publish_many([("a", event("first")), ("a", event("second"))])
    transport.dead_letter(claim(transport), "failed")
    expired = claim(transport, visibility=5)
    clock.advance(10)
    transport.redrive()
    assert claim(transport, "other").event.kind == "first"
    with pytest.raises(StaleLease):
        transport.extend(expired, 30)
