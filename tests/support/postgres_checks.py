"""Records of the workers on a PostgreSQL transport, and checks of the records and tables. Cases H30 and H31."""

import time
from collections import Counter, defaultdict
from itertools import pairwise
from typing import Any, NamedTuple

from sqlalchemy import URL, create_engine

from qstore import TransportRepository
from qstore.formats import FORMATS
from qstore.transport.postgresql.tidy import tidy
from tests.support import postgres
from tests.support.backends import MOUNTED


class Note(NamedTuple):
    """An operation of a worker, or its start.

    `at` and `until` are epoch seconds. The server runs on the same machine.
    """

    what: str
    event: str = ""
    group: str = ""
    seq: int = 0
    at: float = 0
    until: float = 0


def wrong_states(url: URL) -> list[Any]:
    """Groups whose state is not what their messages say: the query of `migrate.check`."""
    query = FORMATS["transport"].schemas["postgresql"].differences
    assert query is not None
    with postgres.connect(url) as connection:
        connection.execute("SET default_transaction_isolation = 'read committed'")
        return connection.execute(MOUNTED.of("transport").render(query).encode()).fetchall()


def deadlocks(url: URL) -> int:
    """Return the number of deadlocks in this database."""
    with postgres.connect(url) as connection:
        row = connection.execute("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()").fetchone()
    assert row is not None
    return int(row[0])


def drained(url: URL) -> list[Note]:
    """Wait until all leases and delays have expired, and claim and ack all remaining messages."""
    notes: list[Note] = []
    engine = create_engine(url)
    transport = TransportRepository(engine, event_type=str, naming=MOUNTED)
    deadline = time.monotonic() + 20
    while _left(url) != (0, 0) and time.monotonic() < deadline:
        while leases := transport.claim_many("drain", 100, 60):
            transport.ack_many(leases)
            notes.extend(Note("acked", each.event, each.group_id, each.seq, time.time()) for each in leases)
            deadline = time.monotonic() + 20
        transport._database.write(tidy)
        time.sleep(0.02)
    engine.dispose()
    if (left := _left(url)) != (0, 0):
        notes.append(Note(f"left: {left[0]} groups, {left[1]} messages"))
    return notes


def _left(url: URL) -> Any:
    tables = MOUNTED.of("transport").render("SELECT (SELECT count(*) FROM {groups}), (SELECT count(*) FROM {messages})")
    with postgres.connect(url) as connection:
        return connection.execute(tables.encode()).fetchone()


def faults(notes: list[Note]) -> Counter[str]:
    """Return the number of violations by kind."""
    found = Counter(note.what for note in notes if note.what.startswith(("failed", "surfaced", "stale", "left")))
    acked = Counter(note.event for note in notes if note.what == "acked")
    published = {note.event for note in notes if note.what == "published"}
    begun = {note.event for note in notes if note.what == "publishing"}
    unsure = {note.event for note in notes if note.what == "acking"}
    found["lost"] = len(published - acked.keys() - unsure)
    found["acked twice"] = sum(number > 1 for number in acked.values())
    found["unknown message"] = len(acked.keys() - begun)
    found["duplicate seq"] = len(published) - len({note.seq for note in notes if note.what == "published"})
    for held in _by_group(_held(notes)):
        found["two in flight"] += sum(
            later.at < earlier.until for earlier, later in pairwise(held) if later.seq != earlier.seq
        )
    for delivered in (_held(notes), [note for note in notes if note.what == "acked"]):
        for group in _by_group(delivered):
            found["out of order"] += sum(later.seq < earlier.seq for earlier, later in pairwise(group))
    return +found


def _held(notes: list[Note]) -> list[Note]:
    """Return the periods in which messages were in flight.

    If the worker was killed, the period ends when the lease expires.
    """
    ends = {(note.seq, note.at): note.until for note in notes if note.what == "let go"}
    held = [note._replace(until=ends.get((note.seq, note.at), note.until)) for note in notes if note.what == "held"]
    return [note for note in held if note.at <= note.until]


def _by_group(notes: list[Note]) -> list[list[Note]]:
    """Group the records, and sort them by time."""
    groups = defaultdict(list)
    for note in notes:
        groups[note.group].append(note)
    return [sorted(group, key=lambda note: note.at) for group in groups.values()]
