"""Remembers which parked calls a poll must check while the scans of dependents and of waits for signals pause.

A *dependent* waits for other calls, its *dependencies*. It can go on after one of these events:

- A worker ends a dependency. That worker notes the end.
- The application cancels a dependency. `Changes` has the recent cancellations.
- The dependent is sent after the end of its dependency, or commits after it. `Changes` has the newest parked calls.
- A worker lets the dependent wait for a call that ends just then. That worker notes the call as if it had ended.

The sender of a signal wakes the calls that wait for it, except a call that is being parked just then. So the worker
that has parked such a call checks it for a while.
"""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from qstore.calls.polling import RECENT, Candidates, Changes, IdRange
from qstore.calls.stored import CallId

MOST_SIGNAL_WAITS = 1000


class CandidateLog:
    """Collects the candidates for the next poll. Any thread can call `note_ended` and `note_signal_wait`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ended: dict[str, IdRange] = {}
        """For each queue, a range with the ids of all calls that may have ended since the last poll."""
        self._changes: deque[tuple[float, Changes]] = deque()
        """The latest `Changes`, each with when it was read. Only the first entry can be older than `RECENT`."""
        self._signal_waits: deque[tuple[float, CallId]] = deque(maxlen=MOST_SIGNAL_WAITS)
        """The calls that this worker has parked for signals, each with when that was."""

    def note_ended(self, call: CallId) -> None:
        """Let the next poll check the dependents of a call."""
        self._add(call.queue, IdRange(call.id, call.id))

    def note_changes(self, changes: Changes) -> None:
        """Let the next poll check the dependents that are new, and those of the calls that were cancelled."""
        known = self._changes[-1][1].cancelled if self._changes else {}
        for queue, cancelled in changes.cancelled.items():
            if cancelled != known.get(queue):
                self._add(queue, cancelled.ids)
        now = time.monotonic()
        self._changes.append((now, changes))
        while len(self._changes) > 1 and self._changes[1][0] <= now - RECENT:
            self._changes.popleft()

    def note_signal_wait(self, call: CallId) -> None:
        """Note that a call was parked for a signal."""
        with self._lock:
            self._signal_waits.append((time.monotonic(), call))

    def recent_signal_waits(self) -> list[CallId]:
        """Return the calls that this worker has recently parked for signals."""
        earliest = time.monotonic() - RECENT
        with self._lock:
            return [call for parked_at, call in self._signal_waits if parked_at > earliest]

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
        if not self._changes:
            return {}
        _, earliest = self._changes[0]
        _, latest = self._changes[-1]
        return latest.parked_since(earliest)

    def _add(self, queue: str, ids: IdRange) -> None:
        with self._lock:
            known = self._ended.get(queue, ids)
            self._ended[queue] = IdRange(min(known.first, ids.first), max(known.last, ids.last))
