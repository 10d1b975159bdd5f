"""Finds compensated calls: dead calls whose task has caught the error of a step, and may have undone earlier steps.

A retry of a compensated call runs the failed step again, but does not repeat the steps that were undone.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from qstore.calls.filter import CallFilter
from qstore.calls.operations import BATCH
from qstore.calls.search import Scan
from qstore.calls.stores import in_batches
from qstore.discovery import StoreLocation
from qstore.errors import short_repr
from qstore.explore.activity.waiting import activity_rows
from qstore.explore.rows.calls import dead_among
from qstore.explore.rows.reading import Reader


class Compensated(NamedTuple):
    """The oldest compensated call of a queue, its failed step, and the number of other compensated calls."""

    queue: str
    id: int
    step: str
    others: int

    @property
    def ref(self) -> str:
        """The name of the call."""
        return f"{self.queue}:{self.id}"

    @property
    def risk(self) -> str:
        """The part of the warning that describes the effect of a retry."""
        step = short_repr(self.step)
        return f"retry of {self.ref} would call the failed step {step} again, while the steps after it stay done"

    @property
    def advice(self) -> str:
        """The part of the warning that tells the operator to cancel the call, and counts the other calls."""
        more = f". The same goes for {self.others:,} more dead call{'' if self.others == 1 else 's'}"
        return f"cancel the call, and send a new one{more if self.others else ''}"

    def __str__(self) -> str:
        return f"A {self.risk}. If they were a compensation, {self.advice}."


def compensated(
    queue: Reader, ids: Sequence[int] | None = None, filter: CallFilter | None = None
) -> Compensated | None:
    """Return the oldest compensated call of a queue, or None. `ids` and `filter` narrow the search."""
    query = "SELECT message_id, name FROM {steps} WHERE queue = :queue AND kind = 'forgotten error'"
    if ids is not None:
        query += f" AND message_id IN ({', '.join(f'{id:d}' for id in ids)})"
    # The dict keeps the last row of each call, which is its oldest failed step.
    if not (steps := dict(activity_rows(queue, f"{query} ORDER BY kept_at DESC"))):
        return None
    dead = dead_among(queue, steps)
    if filter is not None:
        scan = Scan(queue.place, queue.clock, filter)
        dead = sorted(call.id for batch in in_batches(dead, BATCH) for call in scan.among(batch))
    return Compensated(queue.place.name, dead[0], steps[dead[0]], len(dead) - 1) if dead else None


def warnings_for_retry(places: Iterable[StoreLocation], filter: CallFilter) -> list[str]:
    """Return a warning for each queue in which compensated calls match the filter of a retry."""
    queues = [each for each in places if each.kind.is_queue and filter.queue in (None, each.name)]
    return [str(found) for each in queues if (found := compensated(Reader(each), filter=filter))]
