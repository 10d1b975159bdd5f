"""The pace and the CPU time under a limit, with a long backlog against a short one.

Each call waits 0.2 s, and one worker has 20 threads. The measurement begins when the worker has parked the backlog.
"""

import time
from collections.abc import Iterator
from pathlib import Path

from sqlalchemy import Engine

from tests.benchmarks import pacing
from tests.benchmarks.lines import Line, at_least, at_most, plain, slower
from tests.benchmarks.measuring import Scale
from tests.benchmarks.pacing import PACED, PACES, Usage

__all__ = ["lines"]

LIMITS = ("rate=14, period=1", "at_once=10")
SHORT = "a short backlog"

SPARE_SECONDS = 10
"""A short backlog lasts this much longer than the measurement."""

LONGEST_PARKING = 300

MOST_STARTED = 5000
"""The most calls that start while the worker parks the others."""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure each limit on each database."""
    return pacing.on_each_database(lambda database: _compared(database, directory, scale))


def _compared(database: str, directory: Path, scale: Scale) -> Iterator[Line]:
    seconds = scale.of(20, 3)
    count = scale.of(100_000, 3000)
    for limit in LIMITS:
        allowed = PACES[limit].allowed
        short = _usage(database, directory, limit, int(allowed * (seconds + SPARE_SECONDS)), seconds)
        long = _usage(database, directory, limit, count, seconds)
        what = f"{count:,} calls under {limit}"
        note = f"{long.calls_a_second:.1f} and {short.calls_a_second:.1f} calls a second, of {allowed:g}"
        yield plain(what, long.calls_a_second / short.calls_a_second, f"x the pace of {SHORT}", at_least(0.9), note)
        cpu = {"long": [long.cpu / long.calls], SHORT: [short.cpu / short.calls]}
        yield slower(f"{what}, CPU", cpu, "long", SHORT, at_most(1.5))


def _usage(database: str, directory: Path, limit: str, count: int, seconds: int) -> Usage:
    with pacing.installed(database, directory) as engine:
        PACED[limit].send_many(engine, [{}] * count)
        with pacing.working(engine) as worker:
            _wait_until_parked(engine, count)
            pacing.analyze(engine)
            return worker.watch(seconds)


def _wait_until_parked(engine: Engine, count: int) -> None:
    """Wait until most calls are parked, and their number falls, because the worker has no more calls to park."""
    deadline = time.monotonic() + LONGEST_PARKING
    earlier = 0
    while (parked := pacing.count_parked(engine)) >= earlier or earlier < count - MOST_STARTED:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the worker is still parking calls after {LONGEST_PARKING} s, and has parked {parked}")
        earlier = parked
        time.sleep(1)
