"""Tasks against pgqueuer, procrastinate and huey: backlogs, and a send in a request.

Each contender has its own database, and each backlog a new worker process. The contenders take turns. CPU time is that
of the worker and the server together, so this section needs Linux. All commits wait for the disk.
"""

import signal
import time
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median

from tests.benchmarks import racing
from tests.benchmarks.bare_worker import BareWorker
from tests.benchmarks.lines import Line, at_most, plain, slower
from tests.benchmarks.measuring import Scale, interleaved
from tests.benchmarks.racing import LAST_ACKS, Contenders, Results
from tests.benchmarks.task_queues import Application, AsyncQstore, Huey, PgQueuer, Procrastinate, Qstore

__all__ = ["lines"]

SYNC, ASYNC = "qstore", "qstore, async"
FLOOR = "sqlalchemy, the floor"
OURS = {SYNC: Qstore, ASYNC: AsyncQstore}
CONTENDERS: Contenders = {
    "PostgreSQL": {**OURS, "pgqueuer": PgQueuer, "procrastinate": Procrastinate, FLOOR: BareWorker},
    "SQLite": {**OURS, "huey": Huey, FLOOR: BareWorker},
}

CPU = "empty task, CPU"
STATEMENTS = "statements"
ROW = "task with a row"
COMMIT = "with `commit()`"
COMMIT_CPU = "with `commit()`, CPU"
SEND = "send"
UNITS = {CPU: (1, " µs"), STATEMENTS: (1, "")} | dict.fromkeys((ROW, COMMIT, COMMIT_CPU, SEND), (1, " µs"))
"""The columns of the table in docs/benchmarks.md, with the divisor and the unit of their figures."""

LIMITS = {
    ("PostgreSQL", CPU, SYNC, "pgqueuer"): at_most(1),
    ("PostgreSQL", CPU, ASYNC, "pgqueuer"): at_most(1.5),
    ("SQLite", CPU, SYNC, "huey"): at_most(1),
    ("SQLite", CPU, ASYNC, "huey"): at_most(3),
}
MOST_STATEMENTS = at_most(0.5, must=True)

WARM_UP = 0.1
"""The share of a backlog that runs before the measurement begins."""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure on both databases, and print the table for docs/benchmarks.md."""
    return racing.lines(directory, CONTENDERS, UNITS, lambda applications: _race(applications, scale), _compared)


def _race(applications: dict[str, Application], scale: Scale) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    queues = {name: application for name, application in applications.items() if name != FLOOR}
    for _ in range(scale.of(5, 1)):
        for name, application in queues.items():
            cpu, statements, _elapsed = _backlog(application, "nothing", scale.of(1500, 400))
            results[CPU][name].append(cpu)
            if application.engine.name == "postgresql":
                results[STATEMENTS][name].append(statements)
            _cpu, elapsed = _adding_rows(application, "row", scale.of(600, 100))
            results[ROW][name].append(elapsed)
        for name, application in applications.items():
            cpu, elapsed = _adding_rows(application, application.committing_task, scale.of(600, 100))
            results[COMMIT][name].append(elapsed)
            results[COMMIT_CPU][name].append(cpu)
    results[SEND] = _sends(queues, scale)  # last, because no worker takes these calls
    return results


def _adding_rows(application: Application, task: str, calls: int) -> tuple[float, float]:
    """Run a backlog of tasks that each add a row. Returns the CPU time and the elapsed time for each call."""
    before = racing.rows(application)
    cpu, _statements, elapsed = _backlog(application, task, calls)
    added = racing.rows(application) - before
    if added != calls:
        raise RuntimeError(f"the tasks of {type(application).__name__} added {added} rows, expected {calls}")
    return cpu, elapsed


def _backlog(application: Application, task: str, calls: int) -> tuple[float, float, float]:
    """Let a new worker run a backlog. Returns CPU time, statements and elapsed time for each call."""
    before = application.calls()
    application.request(task=task, calls=calls)
    with racing.working(application) as worker:
        racing.wait_for(application, worker, before + int(calls * WARM_UP), interval=0.002)
        worker.signal(signal.SIGSTOP)  # so that all readings belong to the same moment
        (cpu, statements), first, began = racing.used(application, worker), application.calls(), time.monotonic()
        worker.signal(signal.SIGCONT)
        racing.wait_for(application, worker, before + calls, interval=0.02)
        time.sleep(LAST_ACKS)
        (cpu_after, statements_after), times = racing.used(application, worker), application.times()
        if len(times) != before + calls:
            raise RuntimeError(f"{type(application).__name__} ran {len(times) - before} calls, expected {calls}")
        measured = len(times) - first
        return (
            (cpu_after - cpu) / measured,
            (statements_after - statements) / measured,
            (times[-1] - began) * 1e6 / measured,
        )


def _sends(applications: dict[str, Application], scale: Scale) -> dict[str, list[float]]:
    """Measure a request that adds a row and sends a call."""

    def requests(application: Application, times: int) -> None:
        for _ in range(times):
            application.request(rows=1, calls=1)

    return dict(interleaved({name: partial(requests, each) for name, each in applications.items()}, scale, times=20))


def _compared(database: str, results: Results) -> Iterator[Line]:
    for name, rounds in results[STATEMENTS].items():
        limit = MOST_STATEMENTS if name in (SYNC, ASYNC) else None
        yield plain(f"{database}, empty task, {name}", median(rounds), "statements", limit)
    for column in (CPU, ROW, COMMIT, COMMIT_CPU, SEND):
        for ours in (SYNC, ASYNC):
            for peer in (name for name in results[column] if name not in (SYNC, ASYNC)):
                limit = LIMITS.get((database, column, ours, peer))
                yield slower(f"{database}, {column}, {ours}", results[column], ours, peer, limit)
