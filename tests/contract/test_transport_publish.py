"""`publish` and `publish_many` of the transport."""

import json
from collections.abc import Iterator

import pytest

from qstore import Event
from tests.contract.contents import unchanged
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, drained, event


def test_publish_writes_a_free_message_and_its_group(backend: Backend) -> None:
    sent = Event(kind="a", data={"n": 1}, more="kept")  # type: ignore[call-arg]  # the model keeps additional fields
    seq = backend.transport().publish("g", sent, priority=2)
    assert backend.sql("transport", "SELECT * FROM {messages}") == [(seq, "g", sent.model_dump_json(), None, None)]
    assert backend.sql("transport", "SELECT * FROM {groups}") == [("g", 0.0, 2)]


def test_publish_returns_increasing_seqs_across_groups(backend: Backend) -> None:
    transport = backend.transport()
    seqs = [transport.publish(group, event("e")) for group in ("a", "b", "a", "c")]
    assert seqs == sorted(set(seqs))
    assert backend.sql("transport", "SELECT seq FROM {messages} ORDER BY seq") == [(seq,) for seq in seqs]


def test_publish_returns_the_seq_of_the_later_lease(backend: Backend) -> None:
    transport = backend.transport()
    seq = transport.publish("g", event("e"))
    assert claim(transport).seq == seq


def test_a_seq_is_never_reused_after_the_store_was_emptied(backend: Backend) -> None:
    transport = backend.transport()
    highest = max(transport.publish_many([("g", event("a")), ("h", event("b"))]))
    assert drained(transport) == ["a", "b"]
    assert transport.publish("g", event("c")) > highest


def test_a_seq_is_never_reused_after_another_program_deleted_the_rows(backend: Backend) -> None:
    transport = backend.transport()
    first = transport.publish("g", event("a"))
    lease = claim(transport)
    backend.by_hand("transport", "DELETE FROM {messages}")
    assert transport.publish("g", event("b")) > first
    transport.ack(lease, strict=False)
    assert drained(transport) == ["b"]


def test_publish_many_keeps_the_order_and_returns_each_seq(backend: Backend) -> None:
    transport = backend.transport()
    seqs = transport.publish_many([("g", event("a")), ("h", event("b"), 3), ("g", event("c"))])
    rows = backend.sql("transport", "SELECT seq, group_id, event FROM {messages} ORDER BY seq")
    assert seqs == [seq for seq, _, _ in rows] == sorted(set(seqs))
    assert [(group, json.loads(stored)["kind"]) for _, group, stored in rows] == [("g", "a"), ("h", "b"), ("g", "c")]
    assert backend.sql("transport", "SELECT group_id, priority FROM {groups} ORDER BY 1") == [("g", 0), ("h", 3)]


def test_publish_many_returns_the_seq_of_each_of_many_messages(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g0", event("first"))
    messages = [(f"g{number % 4}", event(f"{number}"), number % 5) for number in range(47)]
    seqs = transport.publish_many(messages)
    rows = backend.sql("transport", "SELECT seq, group_id, event FROM {messages} ORDER BY seq")[1:]
    assert [(seq, group, json.loads(stored)["kind"]) for seq, group, stored in rows] == [
        (seq, group, message.kind) for seq, (group, message, _) in zip(seqs, messages, strict=True)
    ]
    priorities = backend.sql("transport", "SELECT group_id, priority FROM {groups} ORDER BY 1")
    assert priorities == [("g0", 0), ("g1", 1), ("g2", 2), ("g3", 3)]


def test_publish_many_accepts_any_iterable(backend: Backend) -> None:
    transport = backend.transport()
    seqs = transport.publish_many((f"g{n}", event(str(n))) for n in range(3))
    assert len(seqs) == 3
    assert drained(transport) == ["0", "1", "2"]


def test_publish_many_of_no_messages_returns_no_seqs(backend: Backend) -> None:
    assert backend.transport().publish_many([]) == []


def test_publish_many_writes_nothing_if_its_iterable_raises_an_error(checking_backend: Backend) -> None:
    transport = checking_backend.transport()

    def messages() -> Iterator[tuple[str, Event]]:
        yield "g", event("a")
        raise LookupError("no more")

    with unchanged(checking_backend, "transport"), pytest.raises(LookupError, match="no more"):
        transport.publish_many(messages())


def test_a_publish_to_an_existing_group_does_not_change_its_row(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    transport.publish("g", event("a"), priority=1)
    claim(transport)
    before = backend.sql("transport", "SELECT * FROM {groups}")
    clock.advance(5)
    transport.publish("g", event("b"), priority=4)
    assert backend.sql("transport", "SELECT * FROM {groups}") == before == [("g", clock.now - 5, 1)]


def test_only_the_first_publish_sets_the_priority_of_a_group(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"), priority=1)
    transport.publish("g", event("b"), priority=4)
    assert transport.claim("w", 30, 2) is None
    assert claim(transport, floor=1).event.kind == "a"


def test_within_publish_many_the_first_message_of_a_group_sets_its_priority(backend: Backend) -> None:
    backend.transport().publish_many([("g", event("a"), 3), ("g", event("b"), 1), ("g", event("c"))])
    assert backend.sql("transport", "SELECT priority FROM {groups}") == [(3,)]


def test_an_emptied_group_loses_its_priority(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"), priority=4)
    assert drained(transport) == ["a"]
    transport.publish("g", event("b"))
    assert backend.sql("transport", "SELECT priority FROM {groups}") == [(0,)]
    assert transport.claim("w", 30, 1) is None


def test_a_group_with_one_message_left_keeps_its_priority(backend: Backend) -> None:
    transport = backend.transport()
    transport.publish("g", event("a"), priority=4)
    transport.publish("g", event("b"))
    transport.ack(claim(transport))
    assert backend.sql("transport", "SELECT priority FROM {groups}") == [(4,)]


def test_any_text_is_a_distinct_group(backend: Backend) -> None:
    transport = backend.transport()
    groups = ["g", " ", "g'; DROP TABLE x; --", "Ünï😀", "\n", "G", "g" * 1024, "é" * 512]
    transport.publish_many((group_id, event("mine")) for group_id in groups)
    leases = [claim(transport) for _ in groups]
    assert [lease.group_id for lease in leases] == groups
    for lease in leases:
        transport.ack(lease)
    assert backend.sql("transport", "SELECT * FROM {groups}") == []
