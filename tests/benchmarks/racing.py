"""Helpers of the sections that race task queues: the server, worker processes, their costs, and the table."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median

from sqlalchemy import URL, func, select

from tests.benchmarks.lines import Line, missing, number
from tests.benchmarks.models import Base, Row
from tests.benchmarks.peers import named
from tests.benchmarks.postgres import cpu_time, server_processes, syncing
from tests.benchmarks.statements import count_sqlite_statements, count_statements, statements_in
from tests.benchmarks.task_queues import Application
from tests.support import postgres
from tests.support.processes import Child, Ready, children

LAST_ACKS = 0.2
"""The seconds after the last call of a backlog, in which the worker acks."""

INTERVAL = 1 / 20
"""The seconds between two sends at light load."""

Results = dict[str, dict[str, list[float]]]
"""The figures of each round, by column and contender. Times are microseconds."""

Contenders = dict[str, dict[str, type[Application]]]
"""The applications by database and name. Up to a comma, the name is that of the package."""

Units = dict[str, tuple[int, str]]


def lines(
    directory: Path,
    by_database: Contenders,
    units: Units,
    race: Callable[[dict[str, Application]], Results],
    compared: Callable[[str, Results], Iterator[Line]],
) -> Iterator[Line]:
    """Race the installed contenders on each database, and print a table in Markdown."""
    table = []
    with _server():
        for database, contenders in by_database.items():
            installed = {name: cls for name, cls in contenders.items() if named(name.partition(",")[0])}
            for name in contenders.keys() - installed:
                yield missing(database, name, "not installed: pip install 'qstore[bench]'")
            with ExitStack() as stack:
                applications = {
                    name: stack.enter_context(closing(_installed(cls, database, directory / f"{database} {name}")))
                    for name, cls in installed.items()
                }
                results = race(applications)
            yield from compared(database, results)
            table += [_row(database, name, results, units) for name in installed]
    print("", f"| | {' | '.join(units)} |", "|---|" + "--:|" * len(units), *table, "", sep="\n")


@contextmanager
def _server() -> Iterator[None]:
    try:
        postgres.server()
        if not postgres._running:
            raise RuntimeError("expected a server of its own, to read its CPU time. Unset QSTORE_TEST_POSTGRES_URL")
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


@contextmanager
def working(application: Application, number: int = 0, *, traces_sqlite: bool = False) -> Iterator[Child]:
    """Run a worker in a new process. `traces_sqlite` counts its statements on SQLite too, which costs CPU time."""
    file = _counter(application, number)
    file.write_bytes(b"")
    with children((_work, type(application), application.url, file, traces_sqlite)) as [worker]:
        yield worker


def _work(_ready: Ready, cls: type[Application], url: URL, file: Path, traces_sqlite: bool) -> None:
    if traces_sqlite:
        count_sqlite_statements(file)
    else:
        count_statements(file)
    cls(url, file.parent).work()


def _counter(application: Application, number: int) -> Path:
    return application.directory / f"statements {number}"


def statements(application: Application, number: int = 0) -> int:
    """Return how many statements the worker with this number has run."""
    return statements_in(_counter(application, number))


def latency(application: Application, calls: int) -> float:
    """Send calls at light load. Returns the median time from the start of a transaction until its task runs."""
    before = application.calls()
    sent = []
    for _ in range(calls):
        sent.append(time.monotonic())
        application.request(calls=1)
        time.sleep(max(0, sent[-1] + INTERVAL - time.monotonic()))
    wait_for(application, None, before + calls, interval=0.002)
    return median(ran - at for at, ran in zip(sent, application.times()[before:], strict=True)) * 1e6


def warm_up_all(application: Application, workers: int) -> None:
    """Wait until this number of workers has started, and the sender knows of them."""
    latency(application, 1)
    if workers > 1:
        end = time.monotonic() + 60
        while not all(statements(application, number) for number in range(workers)):
            if time.monotonic() > end:
                raise TimeoutError(f"not all {workers} workers of {type(application).__name__} have started")
            time.sleep(0.02)
    # For as long as a sender of qstore on PostgreSQL can need to notice a new worker.
    latency(application, 25 if application.engine.name == "postgresql" else 3)


def wait_for(application: Application, worker: Child | None, calls: int, *, interval: float) -> None:
    end = time.monotonic() + 60
    while application.calls() < calls:
        if worker and not worker.process.is_alive():
            worker.result()  # raises its error
        if time.monotonic() > end:
            raise TimeoutError(f"{type(application).__name__} ran {application.calls()} calls, expected {calls}")
        time.sleep(interval)


def used(application: Application, worker: Child) -> tuple[float, float]:
    """Return the CPU time of the worker and the server, and the worker's statements on PostgreSQL."""
    return cpu_used(application, [worker]), statements(application)


def cpu_used(application: Application, workers: list[Child]) -> float:
    """Return the CPU time of some workers and the server."""
    cpu = 0.0
    for worker in workers:
        clock = ~(worker.process.pid or 0) << 3 | 2  # `clock_getcpuclockid`. Unlike `schedstat`, it keeps ended threads
        cpu += time.clock_gettime(clock) * 1e6
    if application.engine.name == "postgresql":
        cpu += cpu_time(server_processes(application.url.database))
    return cpu


def rows(application: Application) -> int:
    with application.sessions() as session:
        return session.execute(select(func.count()).select_from(Row)).scalar_one()


def _row(database: str, name: str, results: Results, units: Units) -> str:
    cells = [
        number(median(results[column][name]) / divisor) + unit if name in results[column] else ""
        for column, (divisor, unit) in units.items()
    ]
    return f"| {database}: {name} | {' | '.join(cells)} |"
