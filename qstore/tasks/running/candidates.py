"""Remembers which dependents a poll must check while the scan of all dependents pauses.

A *dependent* waits for other calls, its *dependencies*. It can go on after one of these events:

- A worker ends a dependency. That worker notes the end.
- The application cancels a dependency. `Changes` has the recent cancellations.
- The dependent is sent after the end of its dependency, or commits after it. `Changes` has the newest parked calls.
- A worker lets the dependent wait for a call that ends just then. That worker notes the call as if it had ended.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from qstore.calls.polling import RECENT, Cancelled, Candidates, Changes, IdRange
from qstore.calls.stored import CallId


class CandidateLog:
    """Collects the `Candidates` for the next poll. Any thread can call `note_ended`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ended: dict[str, IdRange] = {}
        """For each queue, a range with the ids of all calls that may have ended since the last poll."""
        self._cancelled: dict[str, Cancelled] = {}
        """The cancellations in the latest `Changes`."""
        self._newest: deque[tuple[float, dict[str, int]]] = deque()
        """The highest ids of parked calls, each with when it was read. Only the first entry can be beyond `RECENT`."""

    def note_ended(self, call: CallId) -> None:
        """Let the next poll check the dependents of a call."""
        self._add(call.queue, IdRange(call.id, call.id))

    def note_changes(self, changes: Changes) -> None:
        """Let the next poll check the dependents that are new, and those of the calls that were cancelled."""
        for queue, cancelled in changes.cancelled.items():
            if cancelled != self._cancelled.get(queue):
                self._add(queue, cancelled.ids)
        self._cancelled = changes.cancelled
        now = time.monotonic()
        self._newest.append((now, changes.newest))
        while len(self._newest) > 1 and self._newest[1][0] <= now - RECENT:
            self._newest.popleft()

    @contextmanager
    def taken(self) -> Iterator[Candidates]:
        """Yield the candidates for a poll. If the block fails, the next poll gets them again."""
        with self._lock:
            ended = self._ended
            self._ended = {}
        try:
            yield Candidates(self._new_ids(), ended)
        except BaseException:
            for queue, ids in ended.items():
                self._add(queue, ids)
            raise

    def _new_ids(self) -> dict[str, IdRange]:
        """Return the ids by which the parked calls of each queue have recently grown."""
        if not self._newest:
            return {}
        _, earliest = self._newest[0]
        _, latest = self._newest[-1]
        return {queue: IdRange(earliest[queue] + 1, last) for queue, last in latest.items()}

    def _add(self, queue: str, ids: IdRange) -> None:
        with self._lock:
            known = self._ended.get(queue, ids)
            self._ended[queue] = IdRange(min(known.first, ids.first), max(known.last, ids.last))
