"""The load of the section `light_load` on PostgreSQL, with more and more worker processes. This section needs Linux."""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from tests.benchmarks import racing
from tests.benchmarks.lines import Line, plain
from tests.benchmarks.measuring import Scale
from tests.benchmarks.postgres import allow_connections
from tests.benchmarks.racing import LAST_ACKS, Results
from tests.benchmarks.task_queues import Application
from tests.benchmarks.tasks import ASYNC, CONTENDERS, SYNC

__all__ = ["lines"]

SIZES = (1, 4, 16)
STATEMENTS = {size: f"statements, {size}" for size in SIZES}
LATENCY = {size: f"latency, {size}" for size in SIZES}
UNITS = dict.fromkeys(STATEMENTS.values(), (1, "")) | dict.fromkeys(LATENCY.values(), (1000, " ms"))


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure each size once, and print the table for docs/benchmarks.md."""
    allow_connections()
    contenders = {name: cls for name, cls in CONTENDERS["PostgreSQL"].items() if name != ASYNC}
    return racing.lines(directory, {"PostgreSQL": contenders}, UNITS, lambda racers: _race(racers, scale), _compared)


def _race(applications: dict[str, Application], scale: Scale) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    for size in SIZES:
        for name, application in applications.items():
            statements, latency = _measure(application, scale.of(200, 10), size)
            results[STATEMENTS[size]][name].append(statements)
            results[LATENCY[size]][name].append(latency)
    return results


def _measure(application: Application, calls: int, workers: int) -> tuple[float, float]:
    """Return the statements of all workers together for each call, and the median latency."""
    with ExitStack() as stack:
        for number in range(workers):
            stack.enter_context(racing.working(application, number))
        racing.warm_up_all(application, workers)
        racing.latency(application, calls // 2)  # the last worker can still be starting
        before = sum(racing.statements(application, number) for number in range(workers))
        latency = racing.latency(application, calls)
        after = sum(racing.statements(application, number) for number in range(workers))
        time.sleep(LAST_ACKS)
    return (after - before) / calls, latency


def _compared(database: str, results: Results) -> Iterator[Line]:
    for column in STATEMENTS.values():
        [statements] = results[column][SYNC]
        yield plain(f"{database}, {column} workers", statements, "for each task")
