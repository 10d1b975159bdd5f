"""Processes with qstore and processes with the reference implementation use one file at the same time."""

import os
import sqlite3
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository, migrate, open_engine
from tests.concurrency import ledger
from tests.concurrency.ledger import Entry, Holding
from tests.concurrency.workers import ENOUGH, LEASE, put_worker, queue_worker, transport_worker
from tests.support.conditions import wait_until
from tests.support.processes import CONTEXT, children
from tests.support.reference import ReferenceLocalKv, ReferenceLocalQueue, ReferenceTransport, rows
from tests.support.situations import disposed

pytestmark = pytest.mark.slow


SECONDS = float(os.environ.get("QSTORE_TEST_SECONDS", "10"))
KINDS = ("reference", "qstore", "reference", "qstore")
KILLED = 2
"""The number of workers that are killed: the first one of each kind."""


def _later() -> float:
    return time.time() + 2 * LEASE


@pytest.mark.timeout(300 + 2 * SECONDS)
def test_processes_with_qstore_and_the_reference_share_a_transport_and_lose_nothing(tmp_path: Path) -> None:
    store = tmp_path / "transport.sqlite"
    ReferenceTransport.create(store).close()
    with disposed(open_engine(store)) as engine:
        migrate.upgrade(engine)
    ledgers = [tmp_path / f"{number}.ledger" for number in range(len(KINDS))]
    calls = [
        (transport_worker, kind, store, path, SECONDS / 2, number)
        for number, (kind, path) in enumerate(zip(KINDS, ledgers, strict=True))
    ]
    _run(calls, ledgers)
    entries = [ledger.read(path) for path in ledgers]
    _check_settled_once(entries, {int(str(seq)) for (seq,) in rows(store, "SELECT seq FROM messages")})
    held = [holding for each in entries for holding in ledger.holdings(each, LEASE)]
    assert ledger.overlaps(held) == []
    assert ledger.disorder(held) == []

    _check_store(store)
    _check_left_over_is_delivered_in_order(store, held)
    _check_store(store)


def _check_left_over_is_delivered_in_order(store: Path, held: list[Holding]) -> None:
    left = rows(store, "SELECT seq, group_id FROM messages ORDER BY seq")
    # If a reference worker is killed between the two commits of a publish, the message has no group row. It is not
    # delivered before the next publish to this group. The publish had not returned its seq.
    orphans = rows(store, "SELECT seq FROM messages WHERE group_id NOT IN (SELECT group_id FROM groups)")
    assert len(orphans) <= 1
    began = time.monotonic() + 2 * LEASE
    with TransportRepository.open(store, event_type=str, clock=_later) as transport:
        drained: list[Holding] = []
        while (lease := transport.claim("last", LEASE)) is not None:
            drained.append(Holding(lease.seq, lease.group_id, began + len(drained), began + len(drained) + 1))
            transport.ack(lease)
    assert sorted((each.id, each.group) for each in drained) == [each for each in left if (each[0],) not in orphans]
    assert ledger.disorder([*held, *drained]) == []


@pytest.mark.timeout(300 + 2 * SECONDS)
def test_processes_with_qstore_and_the_reference_share_a_queue_and_lose_nothing(tmp_path: Path) -> None:
    store = tmp_path / "localqueue.sqlite"
    ReferenceLocalQueue.create(store).close()
    with disposed(open_engine(store)) as engine:
        migrate.upgrade(engine)
    ledgers = [tmp_path / f"{number}.ledger" for number in range(len(KINDS))]
    calls = [
        (queue_worker, kind, tmp_path, path, SECONDS / 4, number)
        for number, (kind, path) in enumerate(zip(KINDS, ledgers, strict=True))
    ]
    _run(calls, ledgers)
    entries = [ledger.read(path) for path in ledgers]
    left = [int(str(id)) for (id,) in rows(store, "SELECT id FROM messages ORDER BY enqueued_at, id")]
    _check_settled_once(entries, set(left))
    assert ledger.overlaps(holding for each in entries for holding in ledger.holdings(each, LEASE)) == []

    with LocalQueueRepository.open(tmp_path, clock=_later) as queue:
        drained: list[int] = []
        while received := queue.receive(1000):
            drained += [message.id for message in received]
    assert drained == left
    _check_store(store)


def _check_store(store: Path) -> None:
    """Check the side tables and the integrity of the file."""
    with disposed(open_engine(store)) as engine:
        assert migrate.check(engine) == ()
    assert rows(store, "PRAGMA integrity_check") == [("ok",)]


def _run(calls: Sequence[tuple[Any, ...]], ledgers: list[Path]) -> None:
    with children(*calls) as running:
        for child in running:
            child.wait_until_ready()
        for child in running:
            child.go()
        time.sleep(SECONDS / 4)
        wait_until(lambda: min(path.read_bytes().count(b"acked") for path in ledgers) >= ENOUGH)
        for child in running[:KILLED]:
            child.kill()
        for child in running[KILLED:]:
            child.result(SECONDS + 60)


def _check_settled_once(entries: list[list[Entry]], left: set[int]) -> None:
    every = [entry for each in entries for entry in each]
    acked = ledger.ids(every, "acked")
    assert len(acked) == len(set(acked)), "acked twice"
    # If a process was killed during an ack, the ack may have happened or not.
    perhaps = {id for each in entries[:KILLED] for id in ledger.ids(each, "settling")}
    sent = ledger.ids(every, "sent")
    assert len(sent) == len(set(sent)), "one id was issued twice"
    assert set(sent) <= left | set(acked) | perhaps, "lost"
    assert not left & set(acked), "an acked message still exists"


def test_exactly_one_of_sixteen_processes_puts_a_key(tmp_path: Path) -> None:
    """Half of them use the reference statement and half use qstore, on keys that are missing, expired and live."""
    won = _race(tmp_path, ("reference", "qstore"))
    with LocalKvRepository.open(tmp_path) as kv:
        for key, winners in won.items():
            assert len(winners) == (0 if "live" in key else 1), key
            assert kv.get(key) == (b"before" if "live" in key else winners[0])


def test_the_trap_is_real_several_processes_put_a_key_if_they_check_it_first(tmp_path: Path) -> None:
    won = _race(tmp_path, ("naive", "naive"), rounds=3)
    assert max(len(winners) for winners in won.values()) > 1


def _race(directory: Path, kinds: tuple[str, str], rounds: int = 15) -> dict[str, list[bytes]]:
    """Return the names of the processes that have put each key."""
    ReferenceLocalKv.create(directory / "localkv.sqlite").close()
    keys = [f"{state} {number}" for number in range(rounds) for state in ("absent", "expired", "live")]
    with closing(sqlite3.connect(directory / "localkv.sqlite")) as connection, connection:
        connection.executemany(
            "INSERT INTO kv (key, value, expires_at) VALUES (?, ?, ?)",
            [(key, b"before", 1 if "expired" in key else None) for key in keys if "absent" not in key],
        )
    barrier = CONTEXT.Barrier(16)
    names = [f"{number}".encode() for number in range(16)]
    calls = [(put_worker, kinds[number % 2], directory, barrier, keys, name) for number, name in enumerate(names)]
    with children(*calls) as running:
        for child in running:
            child.wait_until_ready()
        for child in running:
            child.go()
        won = {name: child.result() for name, child in zip(names, running, strict=True)}
    return {key: [name for name in names if key in won[name]] for key in keys}
