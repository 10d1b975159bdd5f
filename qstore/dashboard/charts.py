"""Numbers over time, as the geometry of bar charts. The templates draw them in SVG."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

MINUTES = 60

HEIGHT = 100
"""The height of a chart in the units of its SVG."""

_LEAST_HEIGHT = 3
"""The least height of a bar. One failure must be visible beside thousands of successes."""


@dataclass(frozen=True, slots=True)
class Minute:
    """The attempts of one minute. `backlog` is None if no worker has counted it."""

    start: datetime
    succeeded: int = 0
    failed: int = 0
    backlog: int | None = None


@dataclass(frozen=True, slots=True)
class Hour:
    """The last hour of a queue. The last minute is not over yet."""

    minutes: list[Minute]

    @property
    def succeeded(self) -> int:
        """The number of attempts that succeeded."""
        return sum(minute.succeeded for minute in self.minutes)

    @property
    def failed(self) -> int:
        """The number of attempts that failed."""
        return sum(minute.failed for minute in self.minutes)

    @property
    def most_attempts(self) -> int:
        """The largest number of attempts in one minute."""
        return max(minute.succeeded + minute.failed for minute in self.minutes)

    @property
    def largest_backlog(self) -> int:
        """The largest backlog that a worker has counted."""
        return max(minute.backlog or 0 for minute in self.minutes)

    def attempt_bars(self) -> tuple[str, str]:
        """Return the SVG paths of the successes and of the failures."""
        return attempt_bars([minute.succeeded for minute in self.minutes], [minute.failed for minute in self.minutes])

    def backlog_bars(self) -> str:
        """Return the SVG path of the backlog."""
        return bars([minute.backlog or 0 for minute in self.minutes])


def last_hour(rows: Iterable[Mapping[str, Any]], queue: str, now: datetime) -> Hour:
    """Choose the rows of one queue from `browse.minutes`, and add the minutes in which nothing happened."""
    known = {
        row["minute"]: Minute(row["minute"], row["succeeded"], row["failed"], row["backlog"])
        for row in rows
        if row["queue"] == queue
    }
    last = now.replace(second=0, microsecond=0)
    starts = (last - timedelta(minutes=ago) for ago in reversed(range(MINUTES)))
    return Hour([known.get(start) or Minute(start) for start in starts])


def attempt_bars(succeeded: Sequence[int], failed: Sequence[int]) -> tuple[str, str]:
    """Return the SVG paths of the successes and of the failures. Failures are at the bottom of each bar."""
    most = max(map(sum, zip(succeeded, failed, strict=True)))
    upper, lower = ([_height(count, most) for count in counts] for counts in (succeeded, failed))
    return _path(upper, lower), _path(lower)


def bars(values: Sequence[float]) -> str:
    """Return the SVG path of one bar for each value."""
    most = max(values)
    return _path([_height(value, most) for value in values])


def _height(value: float, most: float) -> float:
    return max(value / most * (HEIGHT - _LEAST_HEIGHT), _LEAST_HEIGHT) if value else 0


def _path(heights: list[float], bases: list[float] | None = None) -> str:
    """Return a path with one bar in each unit of width."""
    return "".join(
        f"M{x}.1 {HEIGHT - base:.1f}h.8v-{height:.1f}h-.8z"
        for x, (height, base) in enumerate(zip(heights, bases or [0] * len(heights), strict=True))
        if height
    )
