"""`explain` says why a worker does not get a group or message, and what state a key is in."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from qstore import (
    Event,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    TransportRepository,
    View,
    doctor,
    open_view,
)
from tests.support import postgres
from tests.support.backends import ManualClock, backend_of, parameters
from tests.support.cli_runner import run
from tests.support.command import lines, qstore
from tests.support.looking import NOW, view_of
from tests.support.marks import exhaustive_except
from tests.support.seeds import seed_of, seeds_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("group", "state", "parts"),
    [
        (
            "held",
            "in flight",
            ["'worker-1' has a lease on message", "2023-11-14 22:14:20 UTC, in 50 s", "1 message waits behind"],
        ),
        (
            "delayed",
            "delayed",
            ["cannot be claimed until 2023-11-14 22:23:20 UTC, in 9 min 50 s, and the whole group waits"],
        ),
        ("expired", "ready", ["is ready, and 1 group comes before it", "The lease of 'worker-3' expired 9.0 s ago"]),
        ("ready", "ready", ["is next in rotation"]),
        ("missing", "absent", ["it has no messages"]),
    ],
)
def test_explain_describes_a_group_in_a_sentence_and_with_its_data(
    view: View, group: str, state: str, parts: list[str]
) -> None:
    found = view.explain(group)
    assert found.state == state
    commands = [f"qstore {line}" for line in found.command.splitlines()]
    assert str(found) == repr(found) == "\n".join([found.sentence, *commands])
    assert all(part in found.sentence for part in (repr(group), *parts)), found
    assert found.data["group_id"] == group
    if group == "held":
        assert (found.data["holder"], found.data["until"], found.data["messages"]) == ("worker-1", NOW + 60, 2)
        assert found.command == "release PLACE 1 --store transport"


def test_explain_says_that_a_group_is_below_min_priority(view: View) -> None:
    assert "its priority is 0, and the claims use min_priority=3" in str(view.explain("expired", min_priority=3))
    assert view.explain("expired", min_priority=3).state == "below the floor"
    assert view.explain("ready", min_priority=3).state == "ready"
    assert view.explain("held", min_priority=3).state == "in flight"


def test_explain_describes_a_message_by_the_first_message_of_its_group(view: View) -> None:
    first, second = 1, 2  # the first messages of a new store
    assert str(view.explain(seq=first)).startswith(
        f"Message {first} is the head of its group. Group 'held' has a message in flight"
    )
    behind = view.explain(seq=second)
    assert str(behind).startswith(f"Message {second} is behind message {first}, the head of its group. Group 'held'")
    assert (behind.state, behind.data["group_state"]) == ("behind", "in flight")
    assert view.explain(seq=10**9).state == "absent"


def test_explain_describes_a_message_of_the_localqueue(view: View) -> None:
    found = [view.explain(id=number) for number in range(1, 6)]
    assert [each.state for each in found] == ["in flight", "ready", "ready", "ready", "absent"]
    assert "cannot be received until 2023-11-14 22:14:20 UTC, in 50 s: a worker has it (attempt 1)." in str(found[0])
    assert "has been ready for 9.0 s, and will be received next. It was received 1 time and not acked." in str(found[1])
    assert "will be received after 1 older message" in str(found[2])


@pytest.mark.postgresql
def test_explain_skips_groups_without_messages() -> None:
    """On PostgreSQL, a group keeps its row for a while after its last message."""
    url = postgres.database().render_as_string(hide_password=False)
    with TransportRepository.open(url) as transport:
        transport.publish_many([("a", Event(kind="k")), ("b", Event(kind="k"))])
        for _ in range(2):
            lease = transport.claim("worker")
            assert lease is not None
            transport.ack(lease) if lease.group_id == "a" else transport.nack(lease)
    assert "Group 'b' is next in rotation" in run("explain", url)


@pytest.mark.parametrize("kind", parameters(("opened", "host", "postgres")))
def test_explain_tells_a_message_that_is_retried_later_from_one_that_a_worker_has(kind: str, tmp_path: Path) -> None:
    with backend_of(kind, tmp_path) as backend:
        queue = backend.localqueue()
        id = queue.send("text")
        with view_of(kind, backend) as view:
            [message] = queue.receive()
            assert "a worker has it (attempt 1)" in view.explain(id=id).sentence
            queue.nack(message, delay=600)
            assert "a worker gave it back after attempt 1" in view.explain(id=id).sentence
            queue.release(id)
            queue.receive()
            assert "a worker has it (attempt 2)" in view.explain(id=id).sentence


def test_explain_describes_a_key(view: View) -> None:
    found = {key: view.explain(key=key) for key in ("user:1", "user:2", "zone", "absent")}
    assert str(found["user:1"]) == "Key 'user:1' is live, 15 bytes, and never expires."
    assert "is live, 1 byte, and expires at 2023-11-14 22:15:00 UTC, in 1 min 30 s." in str(found["user:2"])
    assert "expired at 2023-11-14 22:13:21 UTC, 9.0 s ago; a later read or write deletes it" in str(found["zone"])
    assert found["absent"].state == "absent"


def test_explain_describes_incomplete_rows_of_other_programs(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    TransportRepository.open(path).close()
    with closing(sqlite3.connect(path)) as other:
        other.execute("INSERT INTO messages (group_id, event) VALUES ('orphan', '{}')")
        other.execute("INSERT INTO messages (group_id, event, locked_by) VALUES ('stuck', '{}', 'gone')")
        other.execute("INSERT INTO groups (group_id) VALUES ('stuck'), ('empty')")
        other.commit()
    with open_view(path) as view:
        assert "no row in the groups table, so no worker can claim them" in str(view.explain("orphan"))
        assert "locked without an expiry, so no worker can claim it" in str(view.explain("stuck"))
        assert "nothing to claim" in str(view.explain("empty"))


def change(path: Path, *statements: str) -> None:
    """Change a file as another program does."""
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        for statement in statements:
            other.execute(statement)


def test_explain_describes_times_that_are_not_numbers(tmp_path: Path) -> None:
    """SQLite sorts text after all numbers, so such a time never comes."""
    with (
        TransportRepository.open(tmp_path) as transport,
        LocalQueueRepository.open(tmp_path) as queue,
        LocalKvRepository.open(tmp_path) as kv,
    ):
        transport.publish_many([("leased", Event(kind="k")), ("delayed", Event(kind="k")), ("free", Event(kind="k"))])
        queue.send_many(["received", "delayed", "free"])
        kv.put("k", b"")
    change(
        tmp_path / "transport.sqlite",
        "UPDATE messages SET lock_expiry = 'soon', locked_by = 'w' WHERE group_id = 'leased'",
        "UPDATE messages SET lock_expiry = 'soon', locked_by = '__parked__' WHERE group_id = 'delayed'",
        "UPDATE groups SET last_claimed_at = 'now' WHERE group_id = 'free'",
    )
    change(
        tmp_path / "localqueue.sqlite",
        "UPDATE messages SET visible_at = 'soon', receipt_handle = 'r', attempt = 1 WHERE id = 1",
        "UPDATE messages SET visible_at = 'soon' WHERE id = 2",
        "UPDATE messages SET enqueued_at = 'now' WHERE id = 3",
    )
    change(tmp_path / "localkv.sqlite", "UPDATE kv SET expires_at = 'soon'")
    soon = "'soon', which is not a valid time and never comes"
    with open_view(tmp_path) as view:
        assert [each.rows for each in view.summary()] == [3, 1, 3]
        assert [len(view.peek(kind)) for kind in ("messages", "groups", "queue", "keys")] == [3, 3, 3, 1]
        leased, delayed = str(view.explain("leased")), str(view.explain("delayed"))
        assert leased.startswith(
            f"Group 'leased' has a message in flight: 'w' has a lease on message 1 until {soon}. If 'w' no"
        )
        assert delayed.startswith(
            f"Group 'delayed' is delayed: message 2 cannot be claimed until {soon}, and the whole group waits for it."
        )
        assert "is next in rotation: the worker that claims it gets message 3." in str(view.explain("free"))
        received, never = str(view.explain(id=1)), str(view.explain(id=2))
        assert received.startswith(f"Message 1 cannot be received until {soon}: a worker has it (attempt 1)")
        assert never.startswith(f"Message 2 is delayed until {soon}. It was never received.")
        assert "will be received next" in str(view.explain(id=3))
        assert str(view.explain(key="k")) == f"Key 'k' is live, 0 bytes, and expires at {soon}."


TEXT = "CAST(x'61ff62' AS TEXT)"


def test_text_that_is_not_utf8_is_shown_and_explained(tmp_path: Path) -> None:
    """Another program can write such text, in any column."""
    for store in (TransportRepository, LocalQueueRepository, LocalKvRepository):
        store.open(tmp_path).close()
    change(
        tmp_path / "transport.sqlite",
        f"INSERT INTO messages VALUES (1, {TEXT}, {TEXT}, {TEXT}, 9e9), (2, {TEXT}, '', NULL, NULL)",
        f"INSERT INTO groups VALUES ({TEXT}, 1, 0)",
    )
    change(tmp_path / "localqueue.sqlite", f"INSERT INTO messages VALUES (1, {TEXT}, {TEXT}, 1, 1, 1, {TEXT})")
    change(tmp_path / "localkv.sqlite", f"INSERT INTO kv VALUES ({TEXT}, x'', NULL), ('z', x'', NULL)")
    shown = "a\N{REPLACEMENT CHARACTER}b"
    with open_view(tmp_path) as view:
        assert [each.rows for each in view.summary()] == [2, 2, 1]
        message, _ = view.peek("messages")
        assert (message["group_id"], message["event"], message["locked_by"]) == (shown, shown, shown)
        [group] = view.peek("groups")
        assert (group["group_id"], group["locked_by"], group["messages"]) == (shown, shown, 2)
        [queued] = view.peek("queue")
        assert (queued["payload_type"], queued["payload"], queued["receipt_handle"]) == (shown, shown, shown)
        assert [row["key"] for row in view.peek("keys")] == [shown, "z"]
        assert r"Group 'a\udcffb' has a message in flight: 'a\udcffb' has a lease on message 1" in str(
            view.explain(seq=1)
        )
        assert str(view.explain(seq=2)).startswith("Message 2 is behind message 1, the head of its group.")
    assert "blocked" in {each.kind for each in doctor(tmp_path)}
    for command in (("peek", "."), ("peek", ".", "groups"), ("explain", ".", "--seq", 1), ("stats", ".")):
        assert qstore(*command, cwd=tmp_path).returncode == 0
    assert lines("explain", ".", "--seq", 1, cwd=tmp_path)[0]["group_id"] == "a?b"


@pytest.mark.parametrize("seed", exhaustive_except([seed_of(0)], seeds_of(range(3))))
def test_a_claim_takes_the_group_that_explain_calls_next(tmp_path: Path, clock: ManualClock, seed: int) -> None:
    import random

    path = tmp_path / "transport.sqlite"
    chance = random.Random(seed)
    groups = [f"g{n}" for n in range(6)]
    with TransportRepository.open(path, clock=clock) as transport, open_view(path, clock=clock) as view:
        transport.publish_many([(chance.choice(groups), Event(kind="k"), chance.randrange(5)) for _ in range(40)])
        for _ in range(30):
            floor = chance.randrange(5)
            found = [view.explain(group, min_priority=floor) for group in groups]
            turns = {int(each.data["ahead"]): each.data for each in found if "ahead" in each.data}
            assert sorted(turns) == list(range(len(turns)))
            lease = transport.claim("w", 5, min_priority=floor)
            if lease is None:
                assert not turns
            else:
                assert (lease.group_id, lease.seq) == (turns[0]["group_id"], turns[0]["next"])
                chance.choice((transport.ack, transport.nack, lambda it: transport.nack(it, 7), str))(lease)
            clock.advance(chance.choice((0, 1, 6)))


@pytest.mark.parametrize("arguments", [{}, {"group_id": "g", "key": "k"}, {"seq": 1, "id": 1}])
def test_explain_accepts_exactly_one_argument(tmp_path: Path, arguments: dict[str, Any]) -> None:
    TransportRepository.open(tmp_path / "transport.sqlite").close()
    with open_view(tmp_path) as view, pytest.raises(InvalidInput, match="one of group_id, ref, seq, id and key"):
        view.explain(**arguments)
