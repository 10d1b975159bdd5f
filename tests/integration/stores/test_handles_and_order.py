"""What the queues guarantee about handles, order, and concurrent callers. Cases H24, H27, H28 and H32."""

import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from qstore import Event, Lease, StaleLease, StaleReceipt
from tests.integration.stores.seed_claim import SEED_CLAIM
from tests.support.backends import Backend, ManualClock
from tests.support.situations import new_store, plain

pytestmark = pytest.mark.slow


def _event(kind: str = "k") -> Event:
    return Event(kind=kind)


def _seed_claims(connection: sqlite3.Connection, worker: str, now: float) -> int:
    """Claim a message with the statement of the reference implementation, for 5 seconds."""
    seq = int(connection.execute(SEED_CLAIM, {"now": now}).fetchone()[0])
    connection.execute("UPDATE messages SET locked_by = ?, lock_expiry = ? WHERE seq = ?", (worker, now + 5, seq))
    return seq


def _claimed(claim: Lease[Event] | None) -> Lease[Event]:
    assert claim is not None
    return claim


def test_the_trap_is_real_an_ack_by_seq_alone_deletes_the_message_of_another_worker(tmp_path: Path) -> None:
    """Uses the statements of the reference implementation."""
    with plain(new_store(tmp_path, "transport")) as seed:
        for event in ("first", "second"):
            seed.execute("INSERT INTO messages (group_id, event) VALUES ('g', ?)", (event,))
        seed.execute("INSERT INTO groups (group_id) VALUES ('g')")
        mine = _seed_claims(seed, "w1", 0)
        assert _seed_claims(seed, "w2", 6) == mine
        seed.execute("DELETE FROM messages WHERE seq = ?", (mine,))
        assert _seed_claims(seed, "w3", 6) != mine  # while w2 is still working on the first message of the group


def test_a_late_worker_cannot_ack_a_message_that_another_worker_has(backend: Backend, clock: ManualClock) -> None:
    """The other worker keeps the message, and the rest of the group stays blocked."""
    transport = backend.transport(clock=clock)
    transport.publish_many([("g", _event("first")), ("g", _event("second"))])
    late = _claimed(transport.claim("w1", 5))
    clock.advance(6)
    held = _claimed(transport.claim("w2", 5))
    assert held.seq == late.seq
    settlings: list[Callable[[], object]] = [
        lambda: transport.ack(late),
        lambda: transport.nack(late),
        lambda: transport.nack(late, delay=9),
        lambda: transport.extend(late, 9),
    ]
    for settle in settlings:
        with pytest.raises(StaleLease) as refused:
            settle()
        assert refused.value.seq == late.seq
        assert refused.value.code == "QUEUE_OPERATION_FAILED"
    assert transport.claim("w3", 5) is None
    transport.ack(held)
    assert _claimed(transport.claim("w3", 5)).event.kind == "second"


def test_a_late_receiver_cannot_ack_a_message_that_was_received_again(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    id = queue.send("a")
    [late] = queue.receive(visibility_timeout=5)
    clock.advance(6)
    [held] = queue.receive(visibility_timeout=5)
    for settle in (queue.ack, queue.nack):
        with pytest.raises(StaleReceipt) as refused:
            settle(late.receipt_handle)
        assert refused.value.id == id
        assert refused.value.code == "QUEUE_OPERATION_FAILED"
    assert queue.receive() == []
    queue.ack(held.receipt_handle)
    queue.ack(late.receipt_handle, strict=False)  # the message does not exist any more, so there is no error


def test_the_trap_is_real_with_global_fifo_order_a_flood_blocks_other_groups(tmp_path: Path) -> None:
    """If messages are delivered only in the order of publishing, the other group waits for the whole flood."""
    with plain(new_store(tmp_path, "transport")) as seed:
        for number in range(1001):
            seed.execute("INSERT INTO messages (group_id, event) VALUES (?, '')", ("b" if number == 1000 else "a",))
        seed.execute("INSERT INTO groups (group_id) VALUES ('a'), ('b')")
        claims = 0
        while True:
            by_age = SEED_CLAIM.replace("g.last_claimed_at ASC, ", "")
            seq, group, _ = seed.execute(by_age, {"now": 0}).fetchone()
            claims += 1
            if group == "b":
                break
            seed.execute("UPDATE groups SET last_claimed_at = ? WHERE group_id = 'a'", (claims,))
            seed.execute("DELETE FROM messages WHERE seq = ?", (seq,))
    assert claims == 1001


def test_a_group_with_many_messages_does_not_delay_other_groups(backend: Backend, clock: ManualClock) -> None:
    """With N groups, a waiting group is served within N+1 claims."""
    transport = backend.transport(clock=clock)
    transport.publish_many([("flood", _event())] * 1000)
    for settled in range(3):
        transport.publish("patient", _event(), priority=settled)
        seen: list[str] = []
        while "patient" not in seen:
            clock.advance(0.001)
            lease = _claimed(transport.claim("w", 60))
            transport.ack(lease)
            seen.append(lease.group_id)
        assert len(seen) <= 3


def test_a_leased_or_delayed_message_blocks_the_rest_of_its_group(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    first = transport.publish("g", _event())
    lease = _claimed(transport.claim("w", 60))
    later = transport.publish_many([("g", _event()), ("g", _event())])
    assert transport.claim("w", 60) is None
    transport.nack(lease, delay=10)
    assert transport.claim("w", 60) is None
    clock.advance(10)
    assert transport.claim("w", 60) is None  # the message is delayed up to and including its last instant
    clock.advance(0.001)
    seen = []
    while (lease_or_none := transport.claim("w", 60)) is not None:
        assert transport.claim("other", 60) is None
        seen.append(lease_or_none.seq)
        transport.ack(lease_or_none)
    assert seen == [first, *later]


def test_a_nacked_message_comes_before_later_messages_of_its_group(backend: Backend, clock: ManualClock) -> None:
    transport, queue = backend.transport(clock=clock), backend.localqueue(clock=clock)
    first, *_ = transport.publish_many([("g", _event())] * 3)
    for _ in range(3):
        lease = _claimed(transport.claim("w", 60))
        assert lease.seq == first
        transport.nack(lease)
    oldest, *_ = queue.send_many(["a", "b", "c"])
    for _ in range(3):
        [message] = queue.receive()
        assert message.id == oldest
        queue.nack(message.receipt_handle)


def test_messages_of_the_same_instant_are_delivered_in_the_order_of_publishing(
    backend: Backend, clock: ManualClock
) -> None:
    transport, queue = backend.transport(clock=clock), backend.localqueue(clock=clock)
    seqs = transport.publish_many([("one" if number % 2 else f"g{number}", _event()) for number in range(50)])
    seqs += [transport.publish("one", _event()) for _ in range(10)]
    ids = queue.send_many([f"{number}" for number in range(50)])
    ids += [queue.send("more") for _ in range(10)]
    assert [message.id for _ in range(20) for message in queue.receive(3)] == ids
    seen: dict[str, list[int]] = {}
    for _ in seqs:
        lease = _claimed(transport.claim("w", 60))
        seen.setdefault(lease.group_id, []).append(lease.seq)
        transport.ack(lease)
    assert all(group == sorted(group) for group in seen.values())
    assert sorted(seq for group in seen.values() for seq in group) == seqs
    firsts = [group[0] for group in seen.values()]
    assert firsts == sorted(firsts)


def test_the_traps_are_real_an_unread_returning_cannot_commit_and_has_no_rowcount(tmp_path: Path) -> None:
    with closing(sqlite3.connect(new_store(tmp_path, "localkv"))) as bare:
        bare.executemany("INSERT INTO kv VALUES (?, x'', NULL)", [("a",), ("b",)])
        bare.commit()
        cursor = bare.execute("UPDATE kv SET value = x'31' RETURNING key")
        assert cursor.rowcount == 0
        cursor.fetchone()
        with pytest.raises(sqlite3.OperationalError, match="SQL statements in progress"):
            bare.commit()
        assert len(cursor.fetchall()) == 1
        assert cursor.rowcount == 2
        bare.commit()


def test_a_conditional_put_returns_whether_it_has_set_the_key(backend: Backend, clock: ManualClock) -> None:
    """Uses a missing, a live, an expired and a deleted key."""
    kv = backend.localkv(clock=clock)
    assert kv.put("a", b"1", if_not_exists=True, ttl=1)
    assert not kv.put("a", b"2", if_not_exists=True)
    assert kv.get("a") == b"1"
    clock.advance(1)
    assert kv.put("a", b"3", if_not_exists=True)
    assert not kv.put("a", b"3", if_not_exists=True)
    kv.delete("a")
    assert kv.put("a", b"4", if_not_exists=True)
    assert kv.get("a") == b"4"


def test_exactly_one_of_many_concurrent_conditional_puts_succeeds(shared_backend: Backend) -> None:
    kv = shared_backend.localkv()
    for key in ("a", "b", "c"):
        with ThreadPoolExecutor(8) as workers:
            won = list(workers.map(lambda worker, key=key: kv.put(key, b"%d" % worker, if_not_exists=True), range(8)))
        assert won.count(True) == 1
        assert kv.get(key) == b"%d" % won.index(True)


def test_statements_with_returning_are_read_completely_and_committed(file_backend: Backend) -> None:
    """Another connection sees the change at once, and can write."""
    backend = file_backend
    transport, queue = backend.transport(), backend.localqueue()
    seqs = transport.publish_many([("g", _event())] * 3)
    queue.send_many(["a", "b", "c"])
    received = queue.receive(2)
    _claimed(transport.claim("w", 5))
    assert backend.sql("transport", "SELECT seq FROM {messages}") == [(seq,) for seq in seqs]
    assert backend.sql("transport", "UPDATE {messages} SET locked_by = 'x' WHERE locked_by = 'w' RETURNING seq") == [
        (seqs[0],)
    ]
    assert backend.sql("localqueue", "SELECT id FROM {messages} WHERE attempt = 1") == [(each.id,) for each in received]
    assert backend.sql("localqueue", "DELETE FROM {messages} WHERE attempt = 0 RETURNING payload_data") == [("c",)]
