"""The CPU time of an idle worker and its server beside many waiting calls, against as many delayed calls.

Running each call until it waits would take minutes. So a worker parks one call, and the others are delayed calls with
copies of its rows.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.orm import sessionmaker

from qstore import Task
from tests.benchmarks import pacing
from tests.benchmarks.lines import Line, at_most, plain
from tests.benchmarks.measuring import Scale
from tests.benchmarks.pacing import DAY

__all__ = ["lines"]

Fill = Callable[[Engine, int], object]
"""Stores a number of waiting calls."""

FIRST_SCANS = 5
"""Further seconds in which a new worker scans all waiting calls for the first time."""


def _send_delayed(task: Task[..., Any], engine: Engine, count: int) -> list[int]:
    calls = task.options(delay=DAY).send_many(engine, [{"order": order} for order in range(count)])
    return [call.id for call in calls]


def _send_dependents(engine: Engine, count: int) -> None:
    first = pacing.reminder.options(delay=DAY).send(engine, order=0)
    pacing.reminder.options(after=first).send_many(engine, [{"order": order} for order in range(count)])


def _park_copies(task: Task[..., Any], engine: Engine, count: int, *, has_own_keys: bool = False) -> None:
    """`has_own_keys`: each call waits for another signal, or under another key of the limit."""
    calls_until_one_waits = 2 if task.limits else 1
    task.send_many(engine, [{"order": 0}] * calls_until_one_waits)
    draining = pacing.worker_engine(engine.url)
    pacing.tasks.worker(sessionmaker(draining)).drain()
    draining.dispose()
    ids = _send_delayed(task, engine, count - 1)
    for table in ("parked", "steps", "starts") if has_own_keys else ("parked", "steps"):
        _copy_rows(engine, table, ids, has_own_keys=has_own_keys)


def _copy_rows(engine: Engine, name: str, ids: list[int], *, has_own_keys: bool) -> None:
    """Copy each row of a table of the activity store for each of these calls."""
    table = pacing.activity_table(name)
    with engine.begin() as connection:
        for row in connection.execute(table.select()).mappings().all():
            copies = []
            for id in ids:
                copy = dict(row)
                if name != "starts":  # a start is that of an earlier call, which has ended
                    copy["message_id"] = id
                if has_own_keys and "key" in row:
                    copy["key"] = f"{row['key']}{id}"
                copies.append(copy)
            connection.execute(table.insert(), copies)


def _park_paused(engine: Engine, count: int) -> None:
    """A worker parks these calls in batches, so they need no copies."""
    pacing.tasks.pause(engine, pacing.reminder)
    pacing.reminder.send_many(engine, [{"order": order} for order in range(count)])
    draining = pacing.worker_engine(engine.url)
    pacing.tasks.worker(sessionmaker(draining)).drain()
    draining.dispose()


KINDS: dict[str, Fill] = {
    "in a sleep": partial(_park_copies, pacing.sleeping),
    "for a signal": partial(_park_copies, pacing.paying, has_own_keys=True),
    "for another call": _send_dependents,
    "for a limit": partial(_park_copies, pacing.daily),
    "for a limit with by=": partial(_park_copies, pacing.daily_by_order, has_own_keys=True),
    "for the end of a pause": _park_paused,
}


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure each kind of waiting on each database."""
    return pacing.on_each_database(lambda database: _compared(database, directory, scale))


def _compared(database: str, directory: Path, scale: Scale) -> Iterator[Line]:
    count = scale.of(100_000, 2000)
    seconds = scale.of(60, 2)
    with pacing.installed(database, directory) as engine:
        _send_delayed(pacing.reminder, engine, count)
        delayed = _percent_of_a_core(engine, seconds)
    yield plain(f"{count:,} calls have a delay", delayed, "% of a core")
    for kind, fill in KINDS.items():
        with pacing.installed(database, directory) as engine:
            fill(engine, count)
            percent = _percent_of_a_core(engine, seconds)
            parked = pacing.count_parked(engine)
        if parked != count:
            raise AssertionError(f"expected {count} calls that wait {kind}, found {parked}")
        yield plain(f"{count:,} calls wait {kind}", percent, "% of a core", at_most(round(delayed + 4, 1)))


def _percent_of_a_core(engine: Engine, seconds: int) -> float:
    pacing.analyze(engine)
    with pacing.working(engine) as worker:
        worker.watch(min(seconds, FIRST_SCANS))
        usage = worker.watch(seconds)
    if usage.calls:
        raise AssertionError(f"expected an idle worker, found that it has started {usage.calls} calls")
    return 100 * usage.cpu / 1e6 / usage.seconds
