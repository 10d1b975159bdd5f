"""The type of a store's clock, and the conversion of its times to milliseconds."""

from __future__ import annotations

from collections.abc import Callable

Clock = Callable[[], float]
"""A function that returns the seconds since the Unix epoch. The default is `time.time`."""


def milliseconds(instant: float) -> int:
    """Convert epoch seconds to epoch milliseconds, rounded down."""
    return round(instant * 1_000_000) // 1000
