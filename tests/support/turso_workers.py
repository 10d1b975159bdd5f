"""Workers for tests in which several processes share a store with turso."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from qstore import LocalKvRepository, LocalQueueRepository, QstoreError, StoreBusy, TransportRepository
from tests.support.processes import Ready

IDLE = 20
"""After this number of claims that find nothing, a worker ends."""


def take_messages(ready: Ready, path: Path, number: int, messages: int) -> tuple[list[int], list[int]]:
    """Publish messages, and claim and ack until nothing is left. Return the published and the claimed messages."""
    published: list[int] = []
    taken: list[int] = []
    idle = 0
    with TransportRepository.open(path, backend="turso", event_type=str) as transport:
        ready()
        while idle < IDLE:
            if len(published) < messages:
                published.append(_patiently(lambda: transport.publish(f"g{len(published) % 7}", str(number))))
            lease = _patiently(lambda: transport.claim(f"w{number}", 300))
            if lease is None:
                idle += 1
                time.sleep(0.005)
                continue
            idle = 0
            _patiently(lambda lease=lease: transport.ack(lease))  # type: ignore[misc]  # mypy has no type for a lambda's default
            taken.append(lease.seq)
    return published, taken


def receive_messages(ready: Ready, directory: Path, number: int, messages: int) -> tuple[list[int], list[int]]:
    """Send messages, and receive and ack until nothing is left. Return the sent and the received messages."""
    sent: list[int] = []
    taken: list[int] = []
    idle = 0
    with LocalQueueRepository.open(directory, backend="turso") as queue:
        ready()
        while idle < IDLE:
            if len(sent) < messages:
                sent.append(_patiently(lambda: queue.send(f"{number}")))
            received = _patiently(lambda: queue.receive(3, visibility_timeout=300))
            idle = 0 if received else idle + 1
            for message in received:
                _patiently(lambda message=message: queue.ack(message.receipt_handle))  # type: ignore[misc]  # mypy has no type for the default of a lambda
                taken.append(message.id)
    return sent, taken


def put_if_absent(ready: Ready, directory: Path, number: int, keys: int) -> list[str]:
    """Put keys if they are missing. Return those that this process has put."""
    with LocalKvRepository.open(directory, backend="turso") as kv:
        ready()
        return [
            key
            for key in map(str, range(keys))
            if _patiently(lambda key=key: kv.put(key, b"%d" % number, if_not_exists=True))  # type: ignore[misc]  # mypy has no type for the default of a lambda
        ]


def open_and_publish(ready: Ready, path: Path, number: int, messages: int) -> list[int]:
    """Open a new store at the same time as the other processes, and publish messages."""
    ready()
    with TransportRepository.open(path, backend="turso", event_type=str) as transport:
        return [_patiently(lambda: transport.publish(f"g{number}", "event")) for _ in range(messages)]


def publish_until_killed(ready: Ready, path: Path, ledger: Path) -> None:
    """Publish until the process is killed, and log each seq."""
    notes = os.open(ledger, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    with TransportRepository.open(path, backend="turso", event_type=str) as transport:
        ready()
        while True:
            os.write(notes, f"{transport.publish('g', 'event')}\n".encode())


def hold_open(ready: Ready, path: Path, engine: str) -> None:
    """Keep a store open until the test continues."""
    with TransportRepository.open(path, backend=engine, event_type=str) as transport:  # type: ignore[arg-type]  # a str
        transport.publish("g", "event")
        ready()


def try_to_open(ready: Ready, path: Path, engine: str) -> str:
    """Open a store. Return the error message, if there was one."""
    ready()
    try:
        TransportRepository.open(path, backend=engine).close()  # type: ignore[arg-type]  # a str
    except QstoreError as error:
        return f"{type(error).__name__}: {error}"
    return ""


def _patiently[T](call: Callable[[], T]) -> T:
    """Repeat a call while it raises StoreBusy."""
    while True:
        with suppress(StoreBusy):
            return call()
