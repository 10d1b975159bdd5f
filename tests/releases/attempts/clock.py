"""A monotonic clock that stands still, so that the speed of the machine changes nothing that a worker does.

No timeout ends, no lease is renewed and no cancellation is noticed until a scenario calls `advance`.
"""

from __future__ import annotations

import asyncio
import time

_real = time.monotonic
_now = float(int(_real()))


def freeze() -> None:
    """Replace `time.monotonic`. Call this before qstore is imported."""
    time.monotonic = lambda: _now


def advance(seconds: float) -> None:
    global _now  # noqa: PLW0603  the process has one clock
    _now += seconds


class EventLoop(asyncio.SelectorEventLoop):
    """Keeps the real time, so that sleeps end."""

    def time(self) -> float:
        return _real()
