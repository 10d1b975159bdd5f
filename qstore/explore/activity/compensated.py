"""Finds dead calls that a retry can harm: they have handled the error of a step, for example with a compensation."""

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
    """The first such call with its failed step, and the number of the others."""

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
        """What a retry would do, in words."""
        step = short_repr(self.step)
        return f"retry of {self.ref} would call the failed step {step} again, while the steps after it stay done"

    @property
    def advice(self) -> str:
        """What to do instead, in words."""
        more = f". The same goes for {self.others:,} more dead call{'' if self.others == 1 else 's'}"
        return f"cancel the call, and send a new one{more if self.others else ''}"

    def __str__(self) -> str:
        return f"A {self.risk}. If they were a compensation, {self.advice}."


def compensated(
    queue: Reader, ids: Sequence[int] | None = None, filter: CallFilter | None = None
) -> Compensated | None:
    """Find them among the dead letters of a queue. `ids` and `filter` narrow the search."""
    query = "SELECT message_id, name FROM {steps} WHERE queue = :queue AND kind = 'forgotten error'"
    if ids is not None:
        query += f" AND message_id IN ({', '.join(f'{id:d}' for id in ids)})"
    if not (steps := dict(activity_rows(queue, f"{query} ORDER BY kept_at DESC"))):  # the oldest of a call stays
        return None
    dead = dead_among(queue, steps)
    if filter is not None:
        scan = Scan(queue.place, queue.clock, filter)
        dead = sorted(call.id for batch in in_batches(dead, BATCH) for call in scan.among(batch))
    return Compensated(queue.place.name, dead[0], steps[dead[0]], len(dead) - 1) if dead else None


def warnings_for_retry(places: Iterable[StoreLocation], filter: CallFilter) -> list[str]:
    """Return a warning for each queue in which such calls match the filter of a retry."""
    queues = [each for each in places if each.kind.is_queue and filter.queue in (None, each.name)]
    return [str(found) for each in queues if (found := compensated(Reader(each), filter=filter))]
