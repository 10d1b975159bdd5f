"""Spaces out the *scans* of a worker: the statements that read all waiting calls, and so take longer the more wait."""

import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

QUICK = 0.01
"""Seconds. A scan that takes less has no pause."""

PAUSE_FACTOR = 150
"""A slower scan pauses this many times as long as it takes beyond `QUICK`."""

LONGEST_PAUSE = 50.0
"""The most seconds between two scans that wake calls. The manual promises a minute."""


class Scan:
    """Measures one scan, and says when it may run again."""

    def __init__(self, *, samples: int = 3, longest_pause: float = LONGEST_PAUSE) -> None:
        """The quickest of the last `samples` runs sets the pause, so that a stall of the machine causes none."""
        self._longest_pause = longest_pause
        self._durations = deque[float](maxlen=samples)
        self._ended_at = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether the pause after the last run has ended."""
        excess = max(0, min(self._durations, default=0) - QUICK)
        pause = min(PAUSE_FACTOR * excess, self._longest_pause)
        return time.monotonic() >= self._ended_at + pause

    def make_due(self) -> None:
        """End the pause."""
        self._ended_at = -math.inf

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Measure a run. After an error, the scan stays due."""
        began = time.monotonic()
        yield
        self._ended_at = time.monotonic()
        self._durations.append(self._ended_at - began)
