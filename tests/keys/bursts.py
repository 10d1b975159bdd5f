"""Send bursts of simultaneous requests to a Flask application under gunicorn: `python -m tests.keys.bursts --help`.

No request may fail or stall, no increment under a lock may be lost, and another client must still be able to connect to
the database. For MySQL's default limit of connections, run this under `.ci/with_mysql`, with
QSTORE_MYSQL_OPTIONS=--max-connections=151.
"""

import argparse
import json
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from threading import Barrier, Event

from sqlalchemy import NullPool, create_engine, func, make_url, select, text
from sqlalchemy.exc import OperationalError

from tests.keys.burst_application import counters, metadata
from tests.support import mysql, postgres
from tests.support.conditions import wait_until

ROOT = Path(__file__).parents[2]

STALL = 25
"""Seconds after which a request has stalled. A request that waits beside an idle connection takes the pool's 30."""

WORKERS = {"gevent": ["--worker-class=gevent"], "threads": ["--worker-class=gthread", "--threads=25"]}

COUNT_CONNECTIONS = {
    "postgresql": """
        SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'
    """,
    "mysql": "SELECT count(*) - 1 FROM information_schema.processlist WHERE db = database()",
}


@dataclass(frozen=True)
class Load:
    processes: int = 8
    bursts: int = 10
    requests: int = 200
    locks: int = 1


@dataclass
class Report:
    """The figures and the faults of one run. A fault is in the list as often as it has occurred."""

    seconds: list[float] = field(default_factory=list)
    connections: list[int] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    log: str = ""

    def __str__(self):
        figures = (
            f"{len(self.seconds)} requests, median {median(self.seconds):.2f} s, slowest {max(self.seconds):.2f} s"
        )
        if self.connections:
            figures += f", peak of {max(self.connections)} connections"
        if not self.faults:
            return figures
        faults = [f"{count} times: {fault}" for fault, count in Counter(self.faults).items()]
        return "\n".join([figures, *faults, self.log[-10_000:]])


class Visitor:
    """A client with a session, which increments one counter."""

    def __init__(self, port, counter_id):
        self._port = port
        self._path = f"/counters/{counter_id}"
        self._headers = {}
        self.visits = 0

    def visit(self):
        """Send one request. Returns its fault, or None."""
        try:
            with closing(HTTPConnection("127.0.0.1", self._port, timeout=4 * STALL)) as connection:
                connection.request("POST", self._path, headers=self._headers)
                response = connection.getresponse()
                body = response.read()
        except (OSError, HTTPException) as error:
            return f"a request has failed with {error!r}"
        if response.status != 200:
            return f"a request has failed with the status {response.status}"
        self._headers["Cookie"] = response.headers["Set-Cookie"].partition(";")[0]
        self.visits += 1
        if json.loads(body)["visits"] != self.visits:
            return "a session has another number of visits than its visitor"
        return None


@contextmanager
def empty_database(database, directory):
    """Yield the URL of a database without tables."""
    if database == "sqlite":
        yield make_url(f"sqlite:///{directory}/application.sqlite")
        return
    server = mysql if database == "mysql" else postgres
    url = server.empty_database()
    try:
        yield url
    finally:
        server.drop(url)


@contextmanager
def gunicorn(url, directory, worker, processes):
    """Serve the application on the loopback interface, and yield its port once all processes have started."""
    arguments = url.render_as_string(hide_password=False), str(directory)
    settings = directory / "settings.py"
    settings.write_text("control_socket_disable = True\n")  # older versions would refuse it on the command line
    with socket.create_server(("127.0.0.1", 0)) as listener, (directory / "log").open("w") as log:
        command = [
            *(sys.executable, "-m", "gunicorn", *WORKERS[worker], f"--workers={processes}", f"--config={settings}"),
            *(f"--bind=fd://{listener.fileno()}", f"--timeout={4 * STALL}", "--graceful-timeout=5"),
            f"tests.keys.burst_application:create_app{arguments!r}",
        ]
        with subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log, pass_fds=[listener.fileno()]) as server:
            try:
                wait_until(lambda: server.poll() is not None or len(list(directory.glob("*.ready"))) >= processes)
                assert server.poll() is None, (directory / "log").read_text()
                yield listener.getsockname()[1]
            finally:
                server.terminate()


@contextmanager
def another_client(engine, report):
    """Connect to a server again and again during the block, and count the application's connections."""
    has_ended = Event()

    def count_connections():
        while True:
            try:
                with engine.connect() as connection:
                    report.connections.append(connection.scalar(text(COUNT_CONNECTIONS[engine.name])))
            except OperationalError as error:
                report.faults.append(f"another client could not connect: {error.orig}")
            if has_ended.wait(0.1):
                return

    if engine.name == "sqlite":
        yield
        return
    with ThreadPoolExecutor(1) as thread:
        counting = thread.submit(count_connections)
        try:
            yield
        finally:
            has_ended.set()
        counting.result()


def send_burst(visitors, report):
    """Let all visitors send a request at the same moment, and wait for the responses."""
    start = Barrier(len(visitors))

    def timed_visit(visitor):
        start.wait()
        started_at = time.monotonic()
        fault = visitor.visit()
        return time.monotonic() - started_at, fault

    with ThreadPoolExecutor(len(visitors)) as threads:
        for seconds, fault in threads.map(timed_visit, visitors):
            report.seconds.append(seconds)
            if fault is not None:
                report.faults.append(fault)
            if seconds > STALL:
                report.faults.append(f"a request has taken more than {STALL} s")


def run(database, worker, load):
    """Serve the application on a new database, send the bursts, and return the report."""
    report = Report()
    with TemporaryDirectory() as name, empty_database(database, name) as url:
        directory = Path(name)
        engine = create_engine(url, poolclass=NullPool)
        metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(counters.insert(), [{"id": number, "value": 0} for number in range(load.locks)])

        with gunicorn(url, directory, worker, load.processes) as port, another_client(engine, report):
            visitors = [Visitor(port, number % load.locks) for number in range(load.requests)]
            for _ in range(load.bursts):
                send_burst(visitors, report)

        with engine.connect() as connection:
            increments = connection.scalar(select(func.sum(counters.c.value)))
        visits = sum(visitor.visits for visitor in visitors)
        if increments != visits:
            report.faults.append(f"the counters have {increments} increments after {visits} successful requests")
        report.log = (directory / "log").read_text()
        if "Traceback" in report.log:
            report.faults.append("the application has logged an exception")
    return report


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    databases = ["sqlite", "postgresql", "mysql"]
    parser.add_argument("--db", action="append", choices=databases, help="by default, all that are available")
    parser.add_argument("--worker", action="append", choices=WORKERS, help="by default, both")
    parser.add_argument("--processes", type=int, default=Load.processes)
    parser.add_argument("--bursts", type=int, default=Load.bursts)
    parser.add_argument("--requests", type=int, default=Load.requests, help="in each burst")
    parser.add_argument("--locks", type=int, default=Load.locks, help="each protects a counter of its own")
    options = parser.parse_args()
    if not mysql.GIVEN_URL:
        databases.remove("mysql")

    load = Load(options.processes, options.bursts, options.requests, options.locks)
    has_faults = False
    for database, worker in product(options.db or databases, options.worker or WORKERS):
        report = run(database, worker, load)
        print(f"{database}, {worker}: {report}", flush=True)
        if report.faults:
            has_faults = True
    return 1 if has_faults else 0


if __name__ == "__main__":
    sys.exit(main())
