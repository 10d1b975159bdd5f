"""20 empty tasks a second, against pgqueuer, procrastinate and huey: the latency, and what a task costs.

The contenders are those of the section `tasks`. The costs include what a worker does between two tasks. CPU time is
that of the worker and the server together, also of the server's part in the send. This section needs Linux.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from tests.benchmarks import racing
from tests.benchmarks.lines import Line, at_most, plain, slower
from tests.benchmarks.measuring import Scale
from tests.benchmarks.racing import LAST_ACKS, Results
from tests.benchmarks.task_queues import Application
from tests.benchmarks.tasks import ASYNC, CONTENDERS, SYNC

__all__ = ["lines"]

LATENCY = "latency"
CPU = "CPU"
STATEMENTS = "statements"
UNITS = {LATENCY: (1000, " ms"), CPU: (1, " µs"), STATEMENTS: (1, "")}
LIMITS = {(LATENCY, "pgqueuer"): at_most(1.5)}


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure on both databases, and print the table for docs/benchmarks.md."""
    return racing.lines(directory, CONTENDERS, UNITS, lambda applications: _race(applications, scale), _compared)


def _race(applications: dict[str, Application], scale: Scale) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    calls = scale.of(60, 10)
    for _ in range(scale.of(3, 1)):
        for name, application in applications.items():
            with racing.working(application) as worker:
                racing.warm_up_all(application, 1)
                cpu, statements = racing.used(application, worker)
                results[LATENCY][name].append(racing.latency(application, calls))
                cpu_after, statements_after = racing.used(application, worker)
                time.sleep(LAST_ACKS)
            results[CPU][name].append((cpu_after - cpu) / calls)
            if application.engine.name == "postgresql":
                results[STATEMENTS][name].append((statements_after - statements) / calls)
    for name, application in applications.items():  # counts vary little, so one round is enough
        if application.engine.name == "sqlite":
            results[STATEMENTS][name].append(_statements_on_sqlite(application, calls))
    return results


def _statements_on_sqlite(application: Application, calls: int) -> float:
    """Return the worker's statements for each call. Tracing them costs CPU time, so this is a run of its own."""
    with racing.working(application, traces_sqlite=True):
        racing.warm_up_all(application, 1)
        before = racing.statements(application)
        racing.latency(application, calls)
        after = racing.statements(application)
        time.sleep(LAST_ACKS)
    return (after - before) / calls


def _compared(database: str, results: Results) -> Iterator[Line]:
    for ours in (SYNC, ASYNC):
        yield plain(f"{database}, {STATEMENTS}, {ours}", median(results[STATEMENTS][ours]), "for each task")
        for column in (LATENCY, CPU):
            for peer in (name for name in results[column] if name not in (SYNC, ASYNC)):
                limit = LIMITS.get((column, peer))
                yield slower(f"{database}, {column}, {ours}", results[column], ours, peer, limit)
