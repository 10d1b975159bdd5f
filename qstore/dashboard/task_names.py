"""The names of the tasks, for suggestions. They come from the workers and the totals, so no call is read."""

import time
from collections.abc import Sequence
from contextlib import suppress

from qstore.backends.database.error_kinds import ERRORS
from qstore.errors import QstoreError
from qstore.explore import View
from qstore.explore.activity.tables import TOTALS, sources_of
from qstore.explore.activity.workers import workers_of
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.task_queues import task_queues

KEPT_FOR = 30.0
"""Seconds for which the names are not read again."""

RECENT = 86_400
"""Seconds for which a task that has run is suggested although no recorded worker has it."""

MOST_NAMES = 1000


class TaskNames:
    """Keeps the names between requests. Two requests can read them at the same time, which does no harm."""

    def __init__(self) -> None:
        self._names: Sequence[str] = ()
        self._read_at = 0.0

    def of(self, view: View) -> Sequence[str]:
        """Return the sorted names of the tasks that a worker has registered, or that have run recently."""
        is_outdated = not self._names or time.monotonic() - self._read_at >= KEPT_FOR
        if is_outdated:
            with suppress(QstoreError, *ERRORS):  # a page also works without suggestions
                self._names = _read(view)
            self._read_at = time.monotonic()
        return self._names


def _read(view: View) -> list[str]:
    names = set[str]()
    for source in sources_of([Reader(queue) for queue in task_queues(view.places)]):
        totals = source.select(TOTALS, TOTALS.c.kind).where(TOTALS.c.minute >= source.time(RECENT)).distinct()
        names.update(kind for (kind,) in source.rows(totals))
        for worker in workers_of(source):
            names.update(worker["kinds"] or ())
    names.discard("")  # the totals of a whole queue
    return sorted(names)[:MOST_NAMES]
