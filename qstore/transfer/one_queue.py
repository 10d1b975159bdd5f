"""Limits a transfer to one queue. Signals, schedules and dependencies on the calls of other queues stay behind."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache

from qstore.calls.schedules.in_code import KEY_PREFIX, State
from qstore.calls.schedules.keys import RECORDS
from qstore.discovery import StoreLocation
from qstore.discovery.location import choose_queue
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.runtime_schedules import task_names
from qstore.explore.rows.schedules import localkv_of, schedules_of_queue
from qstore.transfer.activity_tables import PARKED, SIGNALS
from qstore.transfer.contents import Contents, Line, Source

SIGNALS_STAY = "signals belong to no queue, and stay behind. Send those again that the calls of this queue need"
SCHEDULES_STAY = "schedules that were made at run time stay behind in the localkv. Create those of this queue again"
PAUSES_STAY = "the pauses of schedules in code stay behind in the localkv. Pause those of this queue again"
CALLS_STAY = "calls of other queues stay behind. The calls that list them in after= will not wait for them"


def has_schedules(queue: StoreLocation) -> bool:
    """Whether the localkv that is mounted with a queue has schedules that were made at run time."""
    localkv = localkv_of(Reader(queue))
    return localkv is not None and bool(task_names(localkv))


def has_paused_schedules(queue: StoreLocation) -> bool:
    """Whether a schedule in code that sends to a queue is paused."""
    return any(schedule.state.is_paused for schedule in schedules_of_queue(Reader(queue)))


def filter_by_queue(source: Source, queue: str | None, warn: Callable[[str], None]) -> Source:
    """Return a source with only the rows of one queue. Each warning is given once, however often the source is read."""
    if queue is None:
        return source
    warn_once = cache(warn)

    def own(lines: Iterator[Line], store: str, name: str) -> Iterator[Line]:
        for line in lines:
            if line.table == SIGNALS.name:
                warn_once(SIGNALS_STAY)
            elif line.table == "kv" and str(line.row.get("key")).startswith(RECORDS):
                warn_once(SCHEDULES_STAY)
            elif _is_paused_schedule(line, name):
                warn_once(PAUSES_STAY)
            elif line.store == store:
                yield _without_other_queues(line, name, warn_once) if line.table == PARKED.name else line

    @contextmanager
    def opened() -> Iterator[Contents]:
        with source() as (stores, lines):
            content = choose_queue(stores.values(), queue)
            store = next(name for name, candidate in stores.items() if candidate is content)
            yield {store: content}, own(lines, store, content.queue or content.store)

    return opened


def _is_paused_schedule(line: Line, queue: str) -> bool:
    if line.table == "kv" and str(line.row.get("key")).startswith(KEY_PREFIX):
        with suppress(KeyError, ValueError):
            state = State.model_validate_json(line.row["value"])
            return state.is_paused and state.queue == queue
    return False


def _without_other_queues(line: Line, queue: str, warn: Callable[[str], None]) -> Line:
    """Remove the dependencies on calls of other queues from the row of a parked call.

    In the target, their ids would mean other calls, or no worker would check them.
    """
    listed = None
    with suppress(TypeError, ValueError):
        listed = json.loads(line.row["calls"])
    if not isinstance(listed, dict) or listed.keys() <= {queue}:
        return line
    warn(CALLS_STAY)
    # `witness` is the dependency that workers watch, and no message has the id 0. So a worker reads the list at once,
    # and either watches another dependency or wakes the call.
    calls = json.dumps({queue: listed.get(queue, [])}, separators=(",", ":"))
    changed = {"key": queue, "witness": 0, "calls": calls, "waits_for": f"calls of the queue {queue}"}
    return Line(line.store, line.table, {**line.row, **changed})
