"""`copy` moves every row without a change, and the target continues where the source stopped."""

import random
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import make_url

import qstore
from qstore import (
    Event,
    LocalKvRepository,
    LocalQueueRepository,
    StaleLease,
    StaleReceipt,
    TransportRepository,
    migrate,
)
from qstore.transfer import copy
from tests.support import postgres
from tests.support.filled_stores import Opened, fill, new_server, opened, rows
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


WAYS = (
    on_postgresql("directory to server"),
    on_postgresql("server to directory"),
    "directory to directory",
    on_postgresql("server to server"),
)


each_way = pytest.mark.parametrize("way", WAYS[:2])


def places(way: str, directory: Path) -> tuple[str, str]:
    """Return a source and a target. Both are still empty."""
    source, target = way.split(" to ")
    here, there = (new_server() if kind == "server" else "" for kind in (source, target))
    return here or f"{directory / 'source'}/", there or f"{directory / 'target'}/"


@pytest.mark.parametrize("way", WAYS)
def test_all_rows_are_copied_unchanged(way: str, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    fill(source)
    before = rows(source)
    assert len(before) == 6
    counts = copy(source, target)
    assert rows(target) == before == rows(source)
    assert counts == {
        store: sum(len(found) for (its, _), found in before.items() if its == store)
        for store in ("transport", "localkv", "localqueue")
    }


@pytest.mark.postgresql
def test_copy_to_a_server_and_back_gives_the_same_files(tmp_path: Path) -> None:
    source, server, back = f"{tmp_path / 'source'}", new_server(), f"{tmp_path / 'back'}/"
    fill(source)
    copy(source, server)
    copy(server, back)
    assert rows(back) == rows(source)
    with closing(sqlite3.connect(tmp_path / "source" / "localqueue.sqlite")) as one:
        generated = one.execute("SELECT * FROM sqlite_sequence").fetchall()
        tables = one.execute("SELECT name FROM sqlite_master ORDER BY 1").fetchall()
    with closing(sqlite3.connect(tmp_path / "back" / "localqueue.sqlite")) as other:
        assert other.execute("SELECT * FROM sqlite_sequence").fetchall() == generated
        assert other.execute("SELECT name FROM sqlite_master ORDER BY 1").fetchall() == tables
        assert other.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@each_way
def test_new_ids_are_higher_than_all_ids_of_the_source_including_deleted_messages(way: str, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    filled = fill(source)
    copy(source, target)
    with opened(target) as stores:
        assert stores.transport.publish("new", Event(kind="new")) == filled.highest_seq + 1
        assert stores.localqueue.send("new") == filled.highest_id + 1
        assert stores.transport.publish_many([("new", Event(kind="new"))] * 2)
        assert len(stores.localqueue.send_many(["a", "b"])) == 2


@each_way
def test_new_ids_are_higher_than_all_ids_that_the_target_has_generated_before(way: str, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    with opened(source) as stores:
        stores.localqueue.send("a")
    with opened(target) as stores:
        stores.localqueue.send_many(["deleted"] * 5)
        stores.localqueue.purge()
    copy(source, target)
    with opened(target) as stores:
        assert stores.localqueue.send("b") == 6


@each_way
def test_stores_without_rows_are_copied_with_their_last_ids(way: str, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    with opened(source) as stores:
        stores.localqueue.send_many(["a", "b", "c"])
        stores.localqueue.purge()
    assert copy(source, target) == {"transport": 0, "localkv": 0, "localqueue": 0}
    with opened(target) as stores:
        assert stores.localqueue.send("d") == 4
        assert stores.transport.publish("g", Event(kind="k")) == 1


@each_way
def test_leases_and_receipts_of_the_source_are_valid_in_the_target(way: str, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    filled = fill(source)
    copy(source, target)
    with opened(target) as stores:
        stores.transport.ack(stores.transport.extend(filled.lease, 60))
        stores.transport.ack(filled.lease)
        claimed = [stores.transport.claim("w", 3600) for _ in range(9)]
        assert filled.stale_lease.seq in {lease.seq for lease in claimed if lease}
        with pytest.raises(StaleLease):
            stores.transport.ack(filled.stale_lease)
        stores.localqueue.ack(filled.receipt)
        stores.localqueue.ack(filled.stale_receipt)
        assert stores.localqueue.receive(10) == []
        assert stores.localkv.get("expired") is None
        assert stores.localkv.get("bytes") == bytes(range(256))
        assert [key for key, _ in stores.localkv.iter_prefix("a")] == ["a", "a%_'\"\\"]


@each_way
def test_stale_receipts_of_the_source_are_stale_in_the_target(way: str, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    with opened(source) as stores:
        stores.localqueue.send("m")
        [first] = stores.localqueue.receive()
        stores.localqueue.nack(first.receipt_handle)
        [second] = stores.localqueue.receive(visibility_timeout=0.001)
    copy(source, target)
    with opened(target) as stores:
        with pytest.raises(StaleReceipt):
            stores.localqueue.ack(first.receipt_handle)
        [third] = stores.localqueue.receive()
        assert third.attempt == second.attempt + 1
        with pytest.raises(StaleReceipt):
            stores.localqueue.nack(second.receipt_handle)


def drained(stores: Opened, min_priority: int) -> list[tuple[str, int]]:
    """Claim and ack all free messages. Return them in the order of the claims."""
    order = []
    for priority in (min_priority, 0):
        while (lease := stores.transport.claim("w", 60, min_priority=priority)) is not None:
            order.append((lease.group_id, lease.seq))
            stores.transport.ack(lease)
    return order


@pytest.mark.exhaustive_if(min_priority=3, way="directory to server")
@each_way
@pytest.mark.parametrize("min_priority", [0, 3])
def test_target_delivers_messages_in_the_order_of_the_source(way: str, min_priority: int, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    chance = random.Random(min_priority)
    with opened(source) as stores:
        stores.transport.publish_many(
            [(f"g{chance.randrange(25)}", Event(kind="k"), chance.randrange(5)) for _ in range(80)]
        )
        for _ in range(30):
            lease = stores.transport.claim("w", chance.choice([0.001, 3600]))
            if lease is not None:
                end: Any = chance.choice([stores.transport.ack, stores.transport.nack, None])
                if end is not None:
                    end(lease)
    copy(source, target)
    with opened(source) as here, opened(target) as there:
        expected = drained(here, min_priority)
        assert drained(there, min_priority) == expected
        assert len(expected) > 20
        assert here.transport.claim("w", 1) is there.transport.claim("w", 1) is None


@pytest.mark.parametrize("way", WAYS)
def test_side_tables_of_the_target_are_consistent(way: str, tmp_path: Path) -> None:
    source, target = places(way, tmp_path)
    fill(source)
    copy(source, target)
    directory = "://" not in target
    naming = qstore.NATIVE if directory else qstore.Naming("qstore_")
    for url in Path(target).glob("*.sqlite") if directory else [target]:
        engine = qstore.open_engine(url)
        assert migrate.check(engine, naming=naming) == ()
        engine.dispose()


@pytest.mark.postgresql
def test_receive_on_a_server_does_not_read_copied_messages_that_are_not_due(tmp_path: Path) -> None:
    """The index of the messages that are ready does not contain them."""
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send_many(["in flight", "free"])
        queue.receive(1, visibility_timeout=3600)
    server = new_server()
    copy(tmp_path, server)
    with closing(postgres.connect(make_url(server))) as connection:
        found = connection.execute("SELECT payload_data FROM qstore_localqueue_messages WHERE ready").fetchall()
    assert found == [("free",)]


@pytest.mark.postgresql
def test_thousands_of_rows_with_any_characters_in_their_keys_are_copied(tmp_path: Path) -> None:
    """The rows are compared in the order of their keys, so both databases must compare keys as bytes."""
    chance = random.Random(7)
    letters = "aAzZ_-. é€\uffff\U0001f600\u0300"
    keys = {"".join(chance.choices(letters, k=chance.randint(1, 12))) for _ in range(3200)}
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put_many({key: key.encode() for key in keys})
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send_many([str(number) for number in range(2500)])
    with TransportRepository.open(tmp_path / "transport.sqlite") as transport:
        transport.publish_many([(key, Event(kind="k")) for key in sorted(keys)[:1500]])
    server, back = new_server(), f"{tmp_path / 'back'}/"
    copy(tmp_path, server)
    assert rows(server) == rows(str(tmp_path))
    copy(server, back)
    assert rows(back) == rows(str(tmp_path))


@pytest.mark.postgresql
def test_large_values_are_copied(tmp_path: Path) -> None:
    source, back, server = tmp_path / "source", f"{tmp_path / 'back'}/", new_server()
    large = random.Random(1).randbytes(1024 * 1024)
    with LocalKvRepository.open(source) as kv:
        kv.put_many({f"k{number}": large[number:] for number in range(8)})
    with LocalQueueRepository.open(source) as queue:
        queue.send("€" * 21_000)
    copy(source, server)
    copy(server, back)
    assert rows(back) == rows(str(source))


def test_track_gets_all_rows_and_their_number(tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    calls = []

    def track(lines: Iterable[Any], total: int) -> Iterable[Any]:
        found = list(lines)
        calls.append((len(found), total))
        return iter(found)

    counts = copy(tmp_path / "source", tmp_path / "target", track=track)
    assert calls == [(sum(counts.values()), sum(counts.values()))]
