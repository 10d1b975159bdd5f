"""The shared clock of all processes, and the times that it may have shown during a call."""

import sys
import time
from collections.abc import Sequence
from math import inf
from pathlib import Path
from typing import Any

from tests.concurrency.harness.shared_memory import shared_numbers

__all__ = ["ServerTimes", "SharedClock", "SharedCounter", "Times"]


class SharedClock:
    """`time.monotonic` plus an offset, which one process sets for all."""

    def __init__(self, path: Path) -> None:
        self._ahead: Any = shared_numbers(path, bytes(8), "d")

    def __call__(self) -> float:
        return time.monotonic() + float(self._ahead[0])

    def set(self, offset: float) -> None:
        self._ahead[0] = offset


class SharedCounter:
    """A number that all processes increment. Concurrent increments may count as one."""

    def __init__(self, path: Path, start: int = 0) -> None:
        self._number: Any = shared_numbers(path, start.to_bytes(8, sys.byteorder), "q")

    def __call__(self) -> int:
        """Increment the number and return it."""
        self._number[0] += 1
        return self.number

    @property
    def number(self) -> int:
        """The current number."""
        return int(self._number[0])


class Times:
    """The settings of a shared clock, and the times that it can have shown."""

    def __init__(self, clock: SharedClock) -> None:
        self._clock = clock
        self.settings: list[tuple[float, float, float]] = []
        """Since when (at the earliest), until when (at the latest), and the offset."""
        self.set(time.time() - time.monotonic())

    def set(self, offset: float) -> None:
        before = time.monotonic()
        self._clock.set(offset)
        after = time.monotonic()
        if self.settings:
            since, _, last = self.settings[-1]
            self.settings[-1] = since, after, last
        self.settings.append((before, inf, offset))

    def jump(self, seconds: float) -> None:
        self.set(self.settings[-1][2] + seconds)

    def reset(self) -> None:
        """Restore the first offset."""
        self.set(self.settings[0][2])

    @property
    def steady(self) -> bool:
        """Whether the clock was never changed."""
        return len(self.settings) == 1

    def least(self, began: float, ended: float) -> float:
        """Return the earliest time that the clock can have shown in an interval."""
        return min(max(began, since) + offset for since, _, offset in self._between(began, ended))

    def most(self, began: float, ended: float) -> float:
        """Return the latest time that the clock can have shown in an interval."""
        return max(min(ended, until) + offset for _, until, offset in self._between(began, ended))

    def _between(self, began: float, ended: float) -> Sequence[tuple[float, float, float]]:
        return [it for it in self.settings if it[0] <= max(began, ended) and it[1] >= began]


class ServerTimes(Times):
    """The server's clock. The tests do not set it, but the system may adjust it slightly."""

    ADJUSTED = 0.05

    def least(self, began: float, ended: float) -> float:
        return super().least(began, ended) - self.ADJUSTED

    def most(self, began: float, ended: float) -> float:
        return super().most(began, ended) + self.ADJUSTED
