"""A backlog under a concurrency limit that is reached, against pgqueuer, with one worker process and with three.

Each call adds one ORM row on PostgreSQL. CPU time is that of the workers and the server together.
This section needs Linux.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from tests.benchmarks import racing
from tests.benchmarks.lines import Line, slower
from tests.benchmarks.measuring import Scale
from tests.benchmarks.racing import LAST_ACKS, Results
from tests.benchmarks.task_queues import Application, PgQueuer, Qstore
from tests.benchmarks.tasks import SYNC

__all__ = ["lines"]


CONCURRENCY = 4
"""For each process. With the usual 16, three processes can exceed the server's 100 connections."""


class LimitedQstore(Qstore):
    concurrency = CONCURRENCY


class LimitedPgQueuer(PgQueuer):
    concurrency = CONCURRENCY
    has_limit = True


PEER = "pgqueuer"
CONTENDERS: racing.Contenders = {"PostgreSQL": {SYNC: LimitedQstore, PEER: LimitedPgQueuer}}

PROCESSES = {1: "one process", 3: "three processes"}
UNITS = {f"{figure}, {name}": (1000, " ms") for name in PROCESSES.values() for figure in ("CPU", "elapsed")}


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Print the table for docs/benchmarks.md."""
    return racing.lines(directory, CONTENDERS, UNITS, lambda applications: _race(applications, scale), _compared)


def _race(applications: dict[str, Application], scale: Scale) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    for _ in range(scale.of(3, 1)):
        for processes, column in PROCESSES.items():
            for name, application in applications.items():
                cpu, elapsed = _backlog(application, processes, calls=scale.of(300, 50))
                results[f"CPU, {column}"][name].append(cpu)
                results[f"elapsed, {column}"][name].append(elapsed)
    return results


def _backlog(application: Application, processes: int, calls: int) -> tuple[float, float]:
    """Return the CPU time and the elapsed time for each call, in microseconds."""
    with ExitStack() as stack:
        workers = [stack.enter_context(racing.working(application, number)) for number in range(processes)]
        racing.warm_up_all(application, processes)
        expected = application.calls() + calls
        cpu = racing.cpu_used(application, workers)
        application.request(task="limited", calls=calls)
        began = time.perf_counter()
        racing.wait_for(application, workers[0], expected, interval=0.02)
        elapsed = time.perf_counter() - began
        cpu = racing.cpu_used(application, workers) - cpu
        time.sleep(LAST_ACKS)
    return cpu / calls, elapsed * 1e6 / calls


def _compared(database: str, results: Results) -> Iterator[Line]:
    for column, figures in results.items():
        if PEER in figures:
            yield slower(f"{database}, {column}", figures, SYNC, PEER)
    elapsed = {name: results[f"elapsed, {name}"][SYNC] for name in PROCESSES.values()}
    yield slower(f"{database}, elapsed, three processes", elapsed, PROCESSES[3], PROCESSES[1])
