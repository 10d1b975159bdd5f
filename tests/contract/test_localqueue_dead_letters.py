"""Dead letters of the localqueue: messages that were set aside, and return to their old places (lifecycle 3)."""

from typing import Any

import pytest

from qstore import InvalidInput, StaleReceipt
from tests.contract.strictness import stale_if_joined
from tests.support.backends import Backend, ManualClock
from tests.support.events import received_twice

ROWS = "SELECT id, payload_type, payload_data, enqueued_at, attempts, reason, dead_at FROM {dead_letters} ORDER BY id"


def bury(queue: Any, *, at: int = 0) -> int:
    """Receive the next message after `at` others, move it to the dead letters, and return its id."""
    message = queue.receive(at + 1, visibility_timeout=1)[at]
    queue.dead_letter(message, "no such order")
    return int(message.id)


def test_dead_letter_leaves_the_queue_with_all_that_is_known_about_it(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    id, other = queue.send_many([{"order": 17}, "other"])
    sent = int(clock.now * 1000)
    queue.nack(queue.receive()[0])
    clock.advance(5)
    [message] = queue.receive()
    queue.dead_letter(message.receipt_handle, "no such order: é")
    expected = (id, "json", '{"order":17}', sent, 2, "no such order: é", int(clock.now * 1000))
    assert backend.sql("localqueue", ROWS) == [expected]
    clock.advance(100)
    assert [each.id for each in queue.receive(10)] == [other]


def test_redriven_message_returns_to_its_old_place_with_its_id_and_no_attempts(
    backend: Backend, clock: ManualClock
) -> None:
    queue = backend.localqueue(clock=clock)
    ids = []
    for payload in "abc":
        ids.append(queue.send(payload))
        clock.advance(1)
    assert bury(queue, at=1) == ids[1]
    clock.advance(5)
    assert queue.redrive() == 1
    assert backend.sql("localqueue", ROWS) == []
    received = queue.receive(10, visibility_timeout=1)
    assert [(each.id, each.payload, each.attempt) for each in received] == [
        (ids[0], "a", 2),
        (ids[1], "b", 1),
        (ids[2], "c", 1),
    ]
    clock.advance(2)
    assert [each.attempt for each in queue.receive(10)] == [3, 2, 2]


def test_redrive_in_front_of_a_message_that_was_tried_before_changes_neither_count(backend: Backend) -> None:
    queue = backend.localqueue()
    queue.send_many(["a", "b"])
    queue.dead_letter(queue.receive()[0])
    for _ in range(3):
        queue.nack(queue.receive()[0])
    queue.redrive()
    found = [(each.payload, each.attempt, each.previous_lease_expired) for each in queue.receive(2)]
    assert found == [("a", 1, False), ("b", 4, False)]


def test_redrive_forgets_that_the_message_was_given_back_before(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    queue.send("text")
    queue.nack(queue.receive()[0])
    bury(queue)
    queue.redrive()
    found = []
    for _ in range(3):
        [message] = queue.receive(visibility_timeout=1)
        found.append(message.previous_lease_expired)
        clock.advance(2)
    assert found == [False, True, True]


def test_redrive_and_delete_dead_letters_act_on_the_given_ids_only(backend: Backend) -> None:
    queue = backend.localqueue()
    ids = queue.send_many(list("abcd"))
    for message in queue.receive(4):
        queue.dead_letter(message)
    assert queue.redrive([]) == queue.delete_dead_letters([]) == 0
    assert queue.redrive(iter([ids[1], ids[1], ids[3] + 5])) == 1
    assert queue.delete_dead_letters([ids[0], ids[1]]) == 1
    assert [row[0] for row in backend.sql("localqueue", ROWS)] == ids[2:]
    assert queue.delete_dead_letters() == 2
    assert queue.redrive() == 0
    assert [message.id for message in queue.receive(10)] == [ids[1]]


def test_redrive_leaves_a_dead_letter_whose_id_another_program_has_used(backend: Backend) -> None:
    queue = backend.localqueue()
    ids = queue.send_many(list("abc"))
    for message in queue.receive(3):
        queue.dead_letter(message)
    columns = "id, payload_type, payload_data, enqueued_at, visible_at"
    backend.by_hand("localqueue", f"INSERT INTO {{messages}} ({columns}) VALUES (?, 'text', 'x', 0, 0)", ids[1])
    assert queue.redrive([ids[1]]) == 0
    assert queue.redrive() == 2
    assert [row[0] for row in backend.sql("localqueue", ROWS)] == [ids[1]]
    received = queue.receive(10)
    assert [message.payload for message in received] == ["x", "a", "c"]
    queue.ack_many(received)
    assert queue.redrive() == 1
    assert [message.payload for message in queue.receive(10)] == ["b"]


def test_dead_letter_gets_another_id_if_there_is_one_with_its_id(backend: Backend) -> None:
    """Another program has copied a dead letter to the queue, and not deleted it."""
    queue = backend.localqueue()
    id = queue.send("a")
    queue.dead_letter(queue.receive()[0], "first")
    columns = "id, payload_type, payload_data, enqueued_at"
    copy = f"INSERT INTO {{messages}} ({columns}, visible_at) SELECT {columns}, enqueued_at FROM {{dead_letters}}"
    backend.by_hand("localqueue", copy)
    queue.dead_letter(queue.receive()[0], "second")
    assert queue.receive() == []
    assert [(row[0], row[5]) for row in backend.sql("localqueue", ROWS)] == [(id, "first"), (id + 1, "second")]
    assert queue.redrive() == 2
    assert [message.payload for message in queue.receive(10)] == ["a", "a"]


def test_dead_letter_is_refused_with_an_outdated_receipt(backend: Backend) -> None:
    queue = backend.localqueue()
    first, second = received_twice(queue)
    with pytest.raises(StaleReceipt, match="delivered again"):
        queue.dead_letter(first, "late")
    assert backend.sql("localqueue", ROWS) == []
    queue.dead_letter(second)
    for message in (second, first, "no receipt"):
        with stale_if_joined(backend):
            queue.dead_letter(message)  # the message has left the queue, so nothing changes
        with stale_if_joined(backend):
            queue.ack(message)
    assert len(backend.sql("localqueue", ROWS)) == 1
    queue.redrive()
    for method in (queue.ack, queue.dead_letter):
        with pytest.raises(StaleReceipt):
            method(second)


def test_purge_leaves_dead_letters_alone_and_their_ids_are_not_used_again(backend: Backend) -> None:
    queue = backend.localqueue()
    queue.send_many(["a", "b"])
    dead = bury(queue, at=1)
    assert queue.purge() == 1
    assert queue.send("c") > dead
    assert queue.redrive() == 1
    assert [message.payload for message in queue.receive(10)] == ["b", "c"]


def test_release_and_delete_act_only_on_messages_in_the_queue(backend: Backend) -> None:
    queue = backend.localqueue()
    queue.send("text")
    dead = bury(queue)
    assert not queue.release(dead)
    assert not queue.delete(dead)
    assert queue.redrive([dead]) == 1


@pytest.mark.parametrize("ids", [5, "5", ["5"], [None], [1.0], [2**63]])
def test_wrong_ids_of_dead_letters_are_refused(backend: Backend, ids: Any) -> None:
    queue = backend.localqueue()
    for method in (queue.redrive, queue.delete_dead_letters):
        with pytest.raises(InvalidInput, match="id"):
            method(ids)


@pytest.mark.parametrize("reason", ["a\0", "\ud800", None, 5])
def test_invalid_reason_is_refused_before_anything_changes(backend: Backend, reason: Any) -> None:
    queue = backend.localqueue()
    queue.send("text")
    [message] = queue.receive()
    with pytest.raises(InvalidInput, match="reason"):
        queue.dead_letter(message, reason)
    queue.ack(message)
    assert backend.sql("localqueue", ROWS) == []


def test_dead_letter_that_fails_halfway_changes_nothing(backend: Backend) -> None:
    queue = backend.localqueue()
    queue.send("text")
    [message] = queue.receive()
    for refused in ("BEFORE INSERT ON {dead_letters}", "BEFORE DELETE ON {messages}"):
        backend.refuse("localqueue", refused)
        with pytest.raises(Exception, match="refused here"):
            queue.dead_letter(message)
        backend.relent("localqueue", refused)
        assert backend.sql("localqueue", ROWS) == []
        queue.extend(message)
    queue.dead_letter(message)


def test_program_that_only_knows_the_format_receives_a_redriven_message(file_backend: Backend) -> None:
    queue = file_backend.localqueue()
    queue.send_many(["a", "b"])
    dead = bury(queue)
    due = "SELECT id, attempt, receipt_handle FROM {messages} WHERE visible_at <= ? ORDER BY enqueued_at, id LIMIT 1"
    later = 2**62
    assert file_backend.sql("localqueue", due, later) == [(dead + 1, 0, None)]
    queue.redrive()
    assert file_backend.sql("localqueue", due, later) == [(dead, 0, None)]
