"""Workers that use a store with qstore or with the reference implementation, and log each step."""

import json
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from qstore import LocalKvRepository, LocalQueueRepository, StaleLease, StoreBusy, TransportRepository
from tests.concurrency.ledger import Ledger
from tests.support.processes import Ready
from tests.support.reference import ReferenceLocalKv, ReferenceLocalQueue, ReferenceTransport

LEASE = 60.0
"""Longer than any test.

No lease expires while workers run, so the ack without a fence in the reference does no harm.
"""

LOCK_WAIT = 4.5
"""An operation waits 5 seconds for the write lock. If it fails earlier, it has not waited."""


ENOUGH = 10
"""The number of messages that each worker acks before one is killed, so that there is something to check."""


def transport_worker(ready: Ready, kind: str, store: Path, ledger: Path, seconds: float, seed: int) -> None:
    """Publish, claim and ack until the time is over and at least `ENOUGH` messages are acked."""
    with _transport(kind, store) as (transport, encode), Ledger(ledger) as notes:
        ready()
        deadline = time.monotonic() + seconds
        random = Random(seed)
        acked = 0
        while time.monotonic() < deadline or acked < ENOUGH:
            if random.random() < 0.5:
                group = f"group {random.randrange(8)}"
                began = time.monotonic()
                seq = again_while_busy(partial(transport.publish, group, encode("event")))
                notes.note("sent", seq, group, began)
            else:
                acked += claim_and_ack(transport, notes, LEASE, f"{kind} {seed}", hold=random.choice((0, 0, 0.001)))


def draining_worker(ready: Ready, store: Path, ledger: Path, messages: int, groups: int, seed: int) -> None:
    """Open a store and call `drain`."""
    with TransportRepository.open(store, event_type=str) as transport:
        ready()
        drain(transport, ledger, messages, groups, seed)


def drain(
    transport: Any, ledger: Path, messages: int, groups: int, seed: int, lease: float = LEASE, stall: float = 0
) -> None:
    """Publish messages in batches, and claim and ack until nothing is left.

    Every fifth message is kept for the duration of `stall`.
    """
    random = Random(seed)
    with Ledger(ledger) as notes:
        idle = 0
        while messages or idle < 20:
            if messages and random.random() < 0.1:
                batch = [f"group {random.randrange(groups)}" for _ in range(min(25, messages))]
                began = time.monotonic()
                seqs = again_while_busy(partial(transport.publish_many, [(group, "event") for group in batch]))
                for seq, group in zip(seqs, batch, strict=True):
                    notes.note("sent", seq, group, began)
                messages -= len(batch)
            elif claim_and_ack(transport, notes, lease, f"worker {seed}", hold=stall * (random.random() < 0.2)):
                idle = 0
            else:
                idle += 1
                time.sleep(0.001)


def claim_and_ack(transport: Any, notes: Ledger, lease: float, worker: str, hold: float = 0) -> bool:
    """Claim and ack a message. If the worker keeps it for longer than the lease, the ack may be stale."""
    claimed = time.monotonic()
    found = again_while_busy(lambda: transport.claim(worker, lease))
    if found is None:
        return False
    notes.note("claimed", found.seq, found.group_id, claimed)
    time.sleep(hold)
    began = time.monotonic()
    notes.note("settling", found.seq, found.group_id, began)
    try:
        again_while_busy(lambda: transport.ack(found))
    except StaleLease as error:
        if time.monotonic() - claimed < lease:
            raise AssertionError("stale before it had expired") from error
        notes.note("stale", found.seq, found.group_id, began)
    else:
        notes.note("acked", found.seq, found.group_id, began)
    return True


def queue_worker(ready: Ready, kind: str, directory: Path, ledger: Path, seconds: float, seed: int) -> None:
    """Send, receive and ack until the time is over and at least `ENOUGH` messages are acked."""
    random = Random(seed)
    with _queue(kind, directory) as queue, Ledger(ledger) as notes:
        ready()
        deadline = time.monotonic() + seconds
        acked = 0
        while time.monotonic() < deadline or acked < ENOUGH:
            began = time.monotonic()
            if random.random() < 0.5:
                notes.note("sent", again_while_busy(lambda: queue.send("payload")), "", began)
                continue
            received = again_while_busy(lambda: queue.receive(random.choice((1, 1, 3)), visibility_timeout=LEASE))
            for message in received:
                notes.note("claimed", message.id, str(message.id), began)
            for message in received:
                began = time.monotonic()
                notes.note("settling", message.id, str(message.id), began)
                again_while_busy(partial(queue.ack, message.receipt_handle))
                notes.note("acked", message.id, str(message.id), began)
                acked += 1


def put_worker(ready: Ready, kind: str, directory: Path, barrier: Any, keys: list[str], name: bytes) -> list[str]:
    """Put each key if it is missing. Return the keys that this process has put."""
    won = []
    with _put_if_absent(kind, directory) as put_if_absent:
        ready()
        for key in keys:
            barrier.wait(60)
            if again_while_busy(partial(put_if_absent, key, name)):
                won.append(key)
    return won


def again_while_busy[T](call: Callable[[], T]) -> T:
    """Repeat a call while the store is busy. On a busy machine, the wait for the write lock can time out."""
    for _ in range(10):
        began = time.monotonic()
        try:
            return call()
        except StoreBusy as error:
            if time.monotonic() - began < LOCK_WAIT:
                raise AssertionError("busy, and did not wait for the lock") from error
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                raise
    raise AssertionError("the store was busy ten times in a row")


@contextmanager
def _transport(kind: str, path: Path) -> Iterator[tuple[Any, Callable[[str], str]]]:
    if kind == "reference":
        with ReferenceTransport(path) as reference:
            yield reference, json.dumps
    else:
        with TransportRepository.open(path, event_type=str) as transport:
            yield transport, str


@contextmanager
def _queue(kind: str, directory: Path) -> Iterator[Any]:
    if kind == "reference":
        with ReferenceLocalQueue(directory / "localqueue.sqlite") as reference:
            yield reference
    else:
        with LocalQueueRepository.open(directory) as queue:
            yield queue


@contextmanager
def _put_if_absent(kind: str, directory: Path) -> Iterator[Callable[[str, bytes], bool]]:
    if kind != "qstore":
        with ReferenceLocalKv(directory / "localkv.sqlite") as reference:
            yield reference.put_if_absent if kind == "reference" else partial(_check_then_put, reference)
    else:
        with LocalKvRepository.open(directory) as kv:
            yield lambda key, value: kv.put(key, value, if_not_exists=True)


def _check_then_put(reference: ReferenceLocalKv, key: str, value: bytes) -> bool:
    """Check whether the key exists, and put it afterwards. This is not atomic."""
    live = "SELECT 1 FROM kv WHERE key = ? AND (expires_at IS NULL OR expires_at > 1)"
    if reference.connection.execute(live, (key,)).fetchall():
        return False
    time.sleep(0.002)
    reference.connection.execute("INSERT OR REPLACE INTO kv (key, value) VALUES (?, ?)", (key, value))
    return True
