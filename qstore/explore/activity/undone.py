"""Finds the dead calls that have undone their steps. A plain retry runs no step of such a call."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from qstore.backends.access import may_read
from qstore.calls.filter import CallFilter
from qstore.calls.reading import BATCH
from qstore.calls.search import Scan
from qstore.calls.steps import Checkpoint
from qstore.calls.steps.recovery import Recovery, named_steps
from qstore.calls.steps.undos import HAS_UNDO
from qstore.calls.stores import in_batches
from qstore.discovery import StoreLocation
from qstore.explore.activity.waiting import activity_rows
from qstore.explore.rows.calls import dead_among
from qstore.explore.rows.reading import Reader
from qstore.stores import ACTIVITY

_UNDOING = f"""
    SELECT message_id, name, kind, substr(result, 1, {len(HAS_UNDO)}), until, kept_at FROM {{steps}}
     WHERE queue = :queue AND kind = 'step'
       AND message_id IN (
         SELECT message_id FROM {{steps}} WHERE queue = :queue AND kind = 'undoable' AND result IS NOT NULL)"""


def undone_among(queue: StoreLocation, batches: Iterable[Sequence[int]]) -> Counter[str]:
    """Count the undone calls with these ids, by their first undone step. Reads `batches` only if there are any."""
    if not (restarts := _restarts(queue)):
        return Counter()
    return Counter(restarts[id] for batch in batches for id in batch if id in restarts)


def undone_matching(places: Iterable[StoreLocation], filter: CallFilter) -> Counter[str]:
    """Count the undone calls that match a filter, by their first undone step."""
    counts = Counter[str]()
    for queue in places:
        if queue.kind.is_queue and filter.queue in (None, queue.name) and (restarts := _restarts(queue)):
            scan = Scan(queue, None, filter)
            counts.update(restarts[call.id] for ids in in_batches(list(restarts), BATCH) for call in scan.among(ids))
    return counts


def undone_warning(counts: Counter[str]) -> str:
    """Return the warning for a plain retry of these undone calls. It is empty if there are none."""
    if not counts:
        return ""
    calls = "1 call has undone its" if counts.total() == 1 else f"{counts.total():,} calls have undone their"
    names = named_steps([name for name, _ in counts.most_common()])
    return (
        f"{calls} steps, so a plain retry runs none of these steps, and ends in a dead letter again. To run them, retry"
        f" from the first undone step (qstore retry --from-step): {names}."
    )


def _restarts(queue: StoreLocation) -> dict[int, str]:
    """Return the step from which to retry each undone call, by its id."""
    with queue.reading() as connection:
        if not may_read(connection, queue.mount.of(ACTIVITY.name)["steps"]):  # a redrive itself needs no such privilege
            return {}
    steps: dict[int, list[Checkpoint]] = {}
    for id, *columns in activity_rows(Reader(queue), _UNDOING):
        steps.setdefault(id, []).append(Checkpoint(*columns))
    restarts = {}
    for id in dead_among(Reader(queue), steps) if steps else ():
        recovery = Recovery(steps[id], is_dead=True)
        if recovery.restart is not None and not recovery.pending_undos:
            restarts[id] = recovery.restart
    return restarts
