"""Files that the reference implementation has written, with messages in every state."""

from pathlib import Path
from typing import Any

from qstore import TransportRepository
from tests.support.file_state import opened
from tests.support.opening import open_store
from tests.support.reference import ReferenceLocalQueue, ReferenceTransport
from tests.support.reference_files import make

WITH_SIDE_TABLES = ("transport", "localqueue")
"""The stores that have side tables."""


def filled(path: Path, store: str) -> Path:
    """Create a file with free, leased, delayed, expired and orphaned messages in many groups."""
    make(path, store, journal_mode="wal", filled=True)
    with opened(path) as connection:
        connection.execute("BEGIN")
        for number in range(300):
            if store == "transport":
                held = (None, None) if number % 3 else ("w", 1_700_000_000.0 + number)
                columns = "(group_id, event, locked_by, lock_expiry) VALUES (?, '{}', ?, ?)"
                connection.execute(f"INSERT INTO messages {columns}", (f"g{number % 70}", *held))
                group = (f"g{number % 70}", float(number), number % 5)
                connection.execute("INSERT OR IGNORE INTO groups VALUES (?, ?, ?)", group) if number % 70 else None
            else:
                columns = "(payload_type, payload_data, enqueued_at, visible_at) VALUES ('text', 'p', ?, ?)"
                connection.execute(f"INSERT INTO messages {columns}", (number, number + number % 4))
        connection.execute("COMMIT")
    return path


LATER = 1_800_000_000.0
"""A time at which all messages can be delivered."""


def drained(path: Path, store: str) -> list[Any]:
    """Return the messages that qstore delivers, in order."""
    if store == "transport":
        with TransportRepository.open(path, event_type=Any, clock=lambda: LATER) as transport:
            taken = []
            while (lease := transport.claim("w", 60)) is not None:
                taken.append((lease.seq, lease.group_id))
                transport.ack(lease)
            return taken
    with open_store(path, store, clock=lambda: LATER) as queue:
        found: list[Any] = []
        while received := queue.receive(7, visibility_timeout=9):
            found += [(each.id, each.payload_data) for each in received]
            for each in received:
                queue.ack(each.receipt_handle)
        return found


def drained_by_reference(path: Path, store: str) -> list[Any]:
    """Return the messages that the reference implementation delivers, in order."""
    if store == "transport":
        with ReferenceTransport(path, lambda: LATER) as transport:
            taken = []
            while (lease := transport.claim("w", 60)) is not None:
                taken.append((lease.seq, lease.group_id))
                transport.ack(lease)
            return taken
    with ReferenceLocalQueue(path, lambda: LATER) as queue:
        found: list[Any] = []
        while received := queue.receive(7, 9):
            found += [(each.id, each.payload_data) for each in received]
            for each in received:
                queue.ack(each.receipt_handle)
        return found
