"""Counts how many dependencies of a waiting call have ended."""

import json
from collections.abc import Mapping, Sequence

from sqlalchemy import Connection, func, select

from qstore.calls.locations import Location, connected, stored_name
from qstore.calls.outcomes import CHUNK
from qstore.calls.records import Progress
from qstore.calls.rows import table
from qstore.calls.stores import in_batches
from qstore.formats.format import DEAD_LETTERS
from qstore.stores import ACTIVITY, STORES


def progress_of_dependencies(queue: Location, id: int, queues: Mapping[str, Location]) -> Progress | None:
    """Return the progress of a parked call, or None unless it waits for calls. `queues`: by their stored names.

    A dead dependency has not ended, unless the call starts despite it. Nor has one in a queue that `queues` lacks.
    """
    parked = table(queue.mount, ACTIVITY.name, "parked", "queue", "message_id", "reason", "waits_for", "calls").c
    is_of_call = (parked.queue == stored_name(queue)) & (parked.message_id == id)
    with connected(queue) as connection:
        row = connection.execute(select(parked.reason, parked.waits_for, parked.calls).where(is_of_call)).first()
        if row is None or row.calls is None or _may_lack_ended_calls(row.reason, row.waits_for):
            return None
        tables = ["messages"] if row.reason.endswith("despite dead") else ["messages", DEAD_LETTERS]
        total = 0
        pending = 0
        for name, ids in json.loads(row.calls).items():
            total += len(ids)
            pending += _count(connection, queues[name], tables, ids) if name in queues else len(ids)
    return Progress(total - pending, total)


def _may_lack_ended_calls(reason: str, waits_for: str) -> bool:
    """Whether a release up to 0.14.0 has written a row. It took the dependencies that had ended off the list."""
    return reason == "after" or ", and up to " in waits_for


def _count(connection: Connection, queue: Location, tables: Sequence[str], ids: Sequence[int]) -> int:
    """Count the ids that are in one of these tables of a queue."""
    keys = [table(queue.naming, queue.store, name, STORES[queue.store].key).c[0] for name in tables]
    count = 0
    for chunk in in_batches(ids, CHUNK):
        counts = [select(func.count()).where(key.in_(chunk)).scalar_subquery() for key in keys]
        count += sum(connection.execute(select(*counts)).one())  # one statement, because a redrive moves rows
    return count
