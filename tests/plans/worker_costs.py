"""Counts the calls of Python functions for each task while a worker drains a backlog on PostgreSQL.

`python -m tests.plans.worker_costs` prints the counts, and with `-v` also the functions.
The worker's clock stands still. Otherwise its batches and its periodic work would depend on the machine's speed. For
the same reason, the threads that a timer wakes are left out: the longer the run takes, the more rounds they make.
"""

import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from itertools import repeat
from unittest import mock

from sqlalchemy import URL, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from tests.support import postgres

TASKS = 1000

COUNTED_THREADS = ("qstore-worker", "qstore-activity")


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)


tasks = qstore.Tasks(Base)


@tasks.task
def empty(kind: str, number: int) -> None: ...


@tasks.task
def add_row(session: Session, kind: str, number: int) -> None:
    session.add(Row())


def calls_of(work: Callable[[], object], threads: tuple[str, ...] = COUNTED_THREADS) -> Counter[str]:
    """Count the calls of each Python function in the threads whose names begin with one of `threads`."""
    codes = []

    def profile(frame, event, _argument):
        if event == "call" and threading.current_thread().name.startswith(threads):
            codes.append(frame.f_code)

    threading.setprofile(profile)
    sys.setprofile(profile)
    try:
        work()
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    return Counter(f"{code.co_filename.rpartition('site-packages/')[2]}:{code.co_qualname}" for code in codes)


def counted(url: URL) -> dict[str, dict[str, float]]:
    """Return the calls of each function for an empty task, and for a task with a row beyond those without a queue."""
    engine = create_engine(url)
    Base.metadata.create_all(engine)
    sessions = sessionmaker(engine)

    def drain(task, count):
        task.send_many(engine, [{"kind": "row", "number": number} for number in range(count)])
        clock = repeat(time.monotonic()).__next__  # the calls of a Python function would be counted
        with mock.patch("time.monotonic", clock):
            return calls_of(tasks.worker(sessions).drain)

    def for_each(task):
        """Subtract a small backlog, which has the start and the end of the worker."""
        drain(task, 10)
        small, large = drain(task, 10), drain(task, 10 + TASKS)
        large.subtract(small)
        return large

    def without_queue():
        for _ in range(TASKS):
            with sessions.begin() as session:
                add_row.function(session, "row", 1)

    found = {"empty task": for_each(empty), "task with a row": for_each(add_row)}
    found["task with a row"].subtract(calls_of(without_queue, threads=("MainThread",)))
    engine.dispose()
    return {work: {name: count / TASKS for name, count in calls.most_common()} for work, calls in found.items()}


if __name__ == "__main__":
    for work, calls in counted(postgres.empty_database()).items():
        print(f"{work}: {sum(calls.values()):.0f}")
        for name, count in sorted(calls.items()) if "-v" in sys.argv else ():
            if abs(count) >= 0.3:
                print(f"  {count:5.1f} {name}")
