"""Decides when the end of a call brings the poll for parked calls forward, so that its dependents start at once."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable

SHORTEST_PAUSE, PAUSE_FACTOR = 0.05, 25
"""After a poll in vain, an early poll waits for these seconds, and for so many times as long as recent polls took."""

SPECULATIVE_PAUSE = 1.0
"""Seconds between two early polls while no call is known to wait. One can have been sent since the last poll."""

BACKLOG_PAUSE = 0.02
"""Seconds between two checks whether a backlog has ended. A check runs no statement."""


class EarlyPolls:
    """The requests for an early poll in one worker. A queue's request waits until that queue has no backlog."""

    def __init__(self) -> None:
        self.has_backlog: dict[str, Callable[[], bool]] = {}
        self.on_request: Callable[[], None] = lambda: None
        self._queues: set[str] = set()
        """The queues that have asked since the last poll began."""
        self._has_dependencies = False
        self._paused_until = self._speculated_at = -math.inf
        self._durations: deque[float] = deque(maxlen=3)

    def request(self, queue: str, *, has_dependencies: bool = False) -> None:
        """Ask for a poll, because a call has ended or, with `has_dependencies`, has begun to wait for other calls."""
        is_new = has_dependencies or queue not in self._queues
        if has_dependencies:
            self._has_dependencies = True
        self._queues.add(queue)
        if is_new or (not self.has_backlog[queue]() and time.monotonic() >= self._allowed_at()):
            self.on_request()

    def due_at(self) -> float:
        """Return the time of the next early poll. During a backlog, that time keeps moving ahead."""
        if not (queues := tuple(self._queues)):
            return math.inf
        if all(self.has_backlog[queue]() for queue in queues):
            return max(self._allowed_at(), time.monotonic() + BACKLOG_PAUSE)
        return self._allowed_at()

    def begin_poll(self) -> None:
        """Forget the requests so far. A call that ends during the poll needs another poll."""
        if not self._has_dependencies and self.due_at() <= (now := time.monotonic()):
            self._speculated_at = now
        self._queues.clear()
        self._has_dependencies = False

    def end_poll(self, began: float, *, has_dependencies: bool, has_advanced: bool) -> None:
        """Note whether the poll has found calls that wait for other calls, and a dependency that has ended."""
        self._durations.append(time.monotonic() - began)
        is_in_vain = has_dependencies and not has_advanced
        self._paused_until = began + (max(SHORTEST_PAUSE, PAUSE_FACTOR * min(self._durations)) if is_in_vain else 0)
        if has_dependencies:
            self._has_dependencies = True
            self._speculated_at = -math.inf

    def _allowed_at(self) -> float:
        return self._paused_until if self._has_dependencies else self._speculated_at + SPECULATIVE_PAUSE
