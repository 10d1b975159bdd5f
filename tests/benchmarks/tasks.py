"""Tasks against pgqueuer, procrastinate and huey: backlogs, a send in a request, and the latency of an idle worker.

Each contender has its own database, and each backlog a new worker process. The contenders take turns. CPU time is that
of the worker and the server together, so this section needs Linux. All commits wait for the disk.
"""

from __future__ import annotations

import signal
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from sqlalchemy import URL, func, select

from qstore.backends.postgresql.notifier import CHECK_INTERVAL
from tests import postgres
from tests.benchmarks.lines import Line, at_most, missing, number, plain, slower
from tests.benchmarks.measuring import Scale, interleaved
from tests.benchmarks.peers import named
from tests.benchmarks.postgres import cpu_time, server_processes, syncing
from tests.benchmarks.real_work import Base, Row
from tests.benchmarks.task_queues import Application, AsyncQstore, Huey, PgQueuer, Procrastinate, Qstore
from tests.concurrency.processes import Child, Ready, children

__all__ = ["lines"]

SYNC, ASYNC = "qstore", "qstore, async"
CONTENDERS: dict[str, dict[str, type[Application]]] = {
    "PostgreSQL": {SYNC: Qstore, ASYNC: AsyncQstore, "pgqueuer": PgQueuer, "procrastinate": Procrastinate},
    "SQLite": {SYNC: Qstore, ASYNC: AsyncQstore, "huey": Huey},
}

CPU, STATEMENTS, ROW, SEND, LATENCY = "empty task, CPU", "statements", "task with a row", "send", "latency"
UNITS = {CPU: (1, " µs"), STATEMENTS: (1, ""), ROW: (1, " µs"), SEND: (1, " µs"), LATENCY: (1000, " ms")}
"""The columns of the table in docs/benchmarks.md, with the divisor and the unit of their figures."""

LIMITS = {
    ("PostgreSQL", CPU, SYNC, "pgqueuer"): at_most(1),
    ("PostgreSQL", CPU, ASYNC, "pgqueuer"): at_most(1.5),
    ("PostgreSQL", LATENCY, SYNC, "pgqueuer"): at_most(1.5, must=False),
    ("PostgreSQL", LATENCY, ASYNC, "pgqueuer"): at_most(1.5, must=False),
    ("SQLite", CPU, SYNC, "huey"): at_most(1),
    ("SQLite", CPU, ASYNC, "huey"): at_most(3, must=False),
}
MOST_STATEMENTS = at_most(0.5)

WARM_UP = 0.1
"""The share of a backlog that runs before the measurement begins."""
LAST_ACKS = 0.2
"""The seconds after the last call of a backlog, in which the worker acks."""
INTERVAL = 1 / 20

Results = dict[str, dict[str, list[float]]]
"""The figures of each round, by column and contender. Times are microseconds."""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure on both databases, and print the table for docs/benchmarks.md."""
    rows = []
    with _server():
        for database, contenders in CONTENDERS.items():
            installed = {name: cls for name, cls in contenders.items() if named(name.partition(",")[0])}
            for name in contenders.keys() - installed:
                yield missing(database, name, "not installed: pip install 'qstore[bench]'")
            with ExitStack() as stack:
                applications = {
                    name: stack.enter_context(closing(_installed(cls, database, directory / f"{database} {name}")))
                    for name, cls in installed.items()
                }
                results = _race(applications, scale)
            yield from _compared(database, results)
            rows += [_row(database, name, results) for name in installed]
    print("", f"| | {' | '.join(UNITS)} |", "|---|" + "--:|" * len(UNITS), *rows, "", sep="\n")


@contextmanager
def _server() -> Iterator[None]:
    """Start a server that counts its statements."""
    try:
        with postgres.connect(postgres.server()) as connection:
            if not postgres._running:
                raise RuntimeError("expected a server of its own, to read its CPU time. Unset QSTORE_TEST_POSTGRES_URL")
            connection.execute("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements")
            connection.execute("CREATE EXTENSION pg_stat_statements")
        postgres.restart()
        with syncing():
            yield
    finally:
        postgres.stop()


def _installed(cls: type[Application], database: str, directory: Path) -> Application:
    directory.mkdir()
    file = URL.create("sqlite", database=str(directory / "app.sqlite"))
    application = cls(file if database == "SQLite" else postgres.empty_database(), directory)
    with application.engine.begin() as connection:
        if database == "SQLite":
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")
        Base.metadata.tables[Row.__tablename__].create(connection)
    application.install()
    return application


def _race(applications: dict[str, Application], scale: Scale) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    for _ in range(scale.of(3, 1)):
        for name, application in applications.items():
            with _backlog(application, "nothing", scale.of(1500, 400)) as (cpu, statements, _seconds):
                results[CPU][name].append(cpu)
                if application.engine.name == "postgresql":
                    results[STATEMENTS][name].append(statements)
                results[LATENCY][name].append(_latency(application, scale.of(20, 5)))
            before, calls = _rows(application), scale.of(300, 100)
            with _backlog(application, "row", calls) as (_cpu, _statements, elapsed):
                results[ROW][name].append(elapsed)
                if (added := _rows(application) - before) != calls:
                    raise RuntimeError(f"the tasks of {name} added {added} rows, expected {calls}")
    results[SEND] = _sends(applications, scale)  # last, because no worker takes these calls
    return results


@contextmanager
def _backlog(application: Application, task: str, calls: int) -> Iterator[tuple[float, float, float]]:
    """Let a new worker run a backlog, and keep it. Yields CPU time, statements and elapsed time for each call."""
    before = application.calls()
    application.request(task=task, calls=calls)
    with children((_work, type(application), application.url, application.directory)) as [worker]:
        _wait_for(application, worker, before + int(calls * WARM_UP), interval=0.002)
        worker.signal(signal.SIGSTOP)  # so that all readings belong to the same moment
        (cpu, statements), first, began = _used(application, worker), application.calls(), time.monotonic()
        worker.signal(signal.SIGCONT)
        _wait_for(application, worker, before + calls, interval=0.02)
        time.sleep(LAST_ACKS)
        (cpu_after, statements_after), times = _used(application, worker), application.times()
        if len(times) != before + calls:
            raise RuntimeError(f"{type(application).__name__} ran {len(times) - before} calls, expected {calls}")
        measured = len(times) - first
        yield (
            (cpu_after - cpu) / measured,
            (statements_after - statements) / measured,
            (times[-1] - began) * 1e6 / measured,
        )


def _work(_ready: Ready, cls: type[Application], url: URL, directory: Path) -> None:
    cls(url, directory).work()


def _wait_for(application: Application, worker: Child | None, calls: int, *, interval: float) -> None:
    end = time.monotonic() + 60
    while application.calls() < calls:
        if worker and not worker.process.is_alive():
            worker.result()  # raises its error
        if time.monotonic() > end:
            raise TimeoutError(f"{type(application).__name__} ran {application.calls()} calls, expected {calls}")
        time.sleep(interval)


def _used(application: Application, worker: Child) -> tuple[float, float]:
    """Return the CPU time of the worker and the server, and the number of statements on PostgreSQL."""
    threads = list(Path(f"/proc/{worker.process.pid}/task").glob("*/schedstat"))
    if application.engine.name != "postgresql":
        return cpu_time(threads), 0
    used = cpu_time(threads + server_processes(application.url.database))
    query = """SELECT coalesce(sum(calls), 0) FROM pg_stat_statements(false)
        JOIN pg_database AS d ON dbid = d.oid WHERE datname = %s"""
    with postgres.connect(postgres.server()) as connection:
        [(statements,)] = connection.execute(query, [application.url.database])
    return used, float(statements)


def _rows(application: Application) -> int:
    with application.sessions() as session:
        return session.execute(select(func.count()).select_from(Row)).scalar_one()


def _latency(application: Application, calls: int) -> float:
    """Return the median time from the start of the sender's transaction until the task runs."""
    # On PostgreSQL, a sender of qstore needs up to this long to notice the new worker.
    ignored = int(1.25 * CHECK_INTERVAL / INTERVAL) if application.engine.name == "postgresql" else 0
    before, sent = application.calls(), []
    for _ in range(ignored + calls):
        sent.append(time.monotonic())
        application.request(calls=1)
        time.sleep(max(0, sent[-1] + INTERVAL - time.monotonic()))
    _wait_for(application, None, before + len(sent), interval=0.02)
    time.sleep(LAST_ACKS)
    waits = [ran - at for at, ran in zip(sent, application.times()[before:], strict=True)]
    return median(waits[ignored:]) * 1e6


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
    for column in (CPU, ROW, SEND, LATENCY):
        for ours in (SYNC, ASYNC):
            for peer in (name for name in results[column] if name not in (SYNC, ASYNC)):
                limit = LIMITS.get((database, column, ours, peer))
                yield slower(f"{database}, {column}, {ours}", results[column], ours, peer, limit)


def _row(database: str, name: str, results: Results) -> str:
    cells = [
        number(median(results[column][name]) / divisor) + unit if name in results[column] else ""
        for column, (divisor, unit) in UNITS.items()
    ]
    return f"| {database}: {name} | {' | '.join(cells)} |"
