"""Workflows against DBOS and Absurd: steps, sleeps, a chain of calls and a fan-out.

Each contender has its own database and worker process, and the contenders take turns. Like `tasks`, it needs Linux.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median

from tests.benchmarks import racing
from tests.benchmarks.lines import Line, at_most, plain, slower
from tests.benchmarks.measuring import Scale
from tests.benchmarks.racing import LAST_ACKS, Contenders, Results
from tests.benchmarks.task_queues import Application
from tests.benchmarks.workflow_engines import NOTES, Absurd, Dbos, Qstore
from tests.support.processes import Child

__all__ = ["lines"]

OURS, DBOS, ABSURD = "qstore", "dbos", "absurd-sdk"
CONTENDERS: Contenders = {
    "PostgreSQL": {OURS: Qstore, DBOS: Dbos, ABSURD: Absurd},
    "SQLite": {OURS: Qstore, DBOS: Dbos},
}

STEPS, STATEMENTS, ROWS, SLEEPS = "10 empty steps, CPU", "statements", "10 steps with a row, CPU", "1,000 steps, CPU"
LINK, FAN_OUT = "link of a chain", "fan-out"
UNITS = dict.fromkeys((STEPS, STATEMENTS, ROWS, SLEEPS, LINK, FAN_OUT), (1000, " ms")) | {STATEMENTS: (1, "")}

LIMITS = {
    (STEPS, DBOS): at_most(0.9),
    (ROWS, DBOS): at_most(0.75),
    (SLEEPS, ABSURD): at_most(1.4),
    (LINK, DBOS): at_most(1),
    (FAN_OUT, ABSURD): at_most(0.4),
}
"""The limits on PostgreSQL."""
MOST_STATEMENTS = at_most(25, must=True)


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure on both databases, and print the table for docs/benchmarks.md."""
    return racing.lines(directory, CONTENDERS, UNITS, lambda applications: _race(applications, scale), _compared)


def _race(applications: dict[str, Application], scale: Scale) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        racers = {name: (each, stack.enter_context(racing.working(each))) for name, each in applications.items()}
        for racer in racers.values():
            _run(*racer, "rows", 8)  # a warm-up
        for name, racer in [*racers.items()] * scale.of(3, 1):
            cpu, statements, _ = _run(*racer, "steps", 24)
            results[STEPS][name].append(cpu)
            if racer[0].engine.name == "postgresql":
                results[STATEMENTS][name].append(statements)
            results[ROWS][name].append(_run(*racer, "rows", 24)[0])
            results[LINK][name].append(median(_run(*racer, "link", 6)[2]))
            results[FAN_OUT][name].append(sum(_run(*racer, "fan-out", 1)[2]))
        for name, racer in [*racers.items()] * scale.of(1, 0):
            results[SLEEPS][name].append(_run(*racer, "sleeps", 1)[0])
    return results


def _run(application: Application, worker: Child, kind: str, calls: int) -> tuple[float, float, list[float]]:
    """Run workflows. Returns the CPU time and the statements for each, and the times between all their steps."""
    before, rows, notes = application.calls(), racing.rows(application), calls * NOTES[kind]
    cpu, statements = racing.used(application, worker)
    application.request(task=kind, calls=calls)
    racing.wait_for(application, worker, before + notes, interval=0.02)
    time.sleep(LAST_ACKS)
    (cpu_after, statements_after), times = racing.used(application, worker), application.times()[before:]
    found, expected = (len(times), racing.rows(application) - rows), (notes, notes if kind == "rows" else 0)
    if found != expected:
        raise RuntimeError(f"{type(application).__name__} has {found} steps and rows, expected {expected}")
    gaps = [(later - earlier) * 1e6 for earlier, later in pairwise(times)]
    return (cpu_after - cpu) / calls, (statements_after - statements) / calls, gaps


def _compared(database: str, results: Results) -> Iterator[Line]:
    for name, rounds in results[STATEMENTS].items():
        limit = MOST_STATEMENTS if name == OURS else None
        yield plain(f"{database}, 10 empty steps, {name}", median(rounds), "statements", limit)
    for column in (STEPS, ROWS, SLEEPS, LINK, FAN_OUT):
        for peer in (name for name in results[column] if name != OURS):
            limit = LIMITS.get((column, peer)) if database == "PostgreSQL" else None
            yield slower(f"{database}, {column}", results[column], OURS, peer, limit)
