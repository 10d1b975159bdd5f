"""Runs eight processes on one transport while sessions are terminated and processes are killed.

`python -m tests.concurrency.postgres_stress` runs for longer. The exit code is 1 if a check fails. `--naive` uses the
obvious claim, whose errors the test must detect.
"""

import argparse
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Thread
from typing import NamedTuple

from sqlalchemy import URL, create_engine, make_url

from qstore import TransportRepository
from qstore.transport.postgresql import claims as claim_statements
from tests.concurrency.harness.broken import NAIVE_CLAIM
from tests.concurrency.postgres_load import Plan, Worker, end_a_session, engine_arguments, through_asyncpg
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.postgres_checks import Note, deadlocks, drained, faults, wrong_states
from tests.support.processes import Child, Ready, children
from tests.support.seeds import seed_of

DRIVERS = ("psycopg", "asyncpg")
LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


class Load(NamedTuple):
    """The groups, and how messages are published."""

    groups: int
    publishing: float
    """The share of the workers' operations that publish."""
    publishers: int = 0
    """The number of additional threads in each process that only publish."""


LOADS = {
    "one group, 16 publishers": Load(1, 0.02, publishers=2),
    "10 groups": Load(10, 0.3),
    "10,000 groups": Load(10_000, 0.3),
}


class Journal:
    """The records of a worker in a file. Each is written at once, so that it survives a SIGKILL."""

    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def append(self, note: Note) -> None:
        self.extend([note])

    def extend(self, notes: Iterable[Note]) -> None:
        os.write(self._file, b"".join(json.dumps(note).encode() + b"\n" for note in notes))

    def close(self) -> None:
        os.close(self._file)


def work(ready: Ready, url: str, driver: str, path: str, plan: Plan, publishers: int, naive: bool) -> None:
    """Call random operations until the time is over. Further threads only publish."""
    if naive:
        claim_statements.CLAIMS = [NAIVE_CLAIM] * 5
    with ExitStack() as stack:
        engine = create_engine(url, **engine_arguments(plan, "psycopg"))
        stack.callback(engine.dispose)
        transport = TransportRepository(engine, event_type=str, naming=MOUNTED)
        if driver == "asyncpg":
            transport = stack.enter_context(through_asyncpg(make_url(url), plan))
        journal = Journal(path)
        stack.callback(journal.close)
        name, only = Path(path).name, plan._replace(joining=0, publishing=1, pause=0.1)
        publishing = [Worker(f"{name}.{n}", transport, engine, only, journal) for n in range(publishers)]
        threads = [Thread(target=worker.run) for worker in publishing]
        ready()
        for thread in threads:
            thread.start()
        Worker(name, transport, engine, plan, journal).run()
        for thread in threads:
            thread.join()


class Outcome(NamedTuple):
    """The result of a stress test."""

    faults: Counter[str]
    """The number of violations by kind."""
    counts: Counter[str]
    """The number of operations by kind."""


def run_stress_test(url: URL, seconds: float, load: Load, *, naive: bool = False) -> Outcome:
    """Run eight processes, terminate sessions and kill processes, and check all records.

    With a smaller share of publishing operations, groups are emptied more often.
    """
    plan = Plan(sys.maxsize, seconds, load.groups, load.publishing, joining=0.1, joined=1, killed=True, batches=0.3)
    random, counts = Random(seed_of(1)), Counter[str]()
    found = Counter[str]()
    logged, counted = _deadlocks_logged(), deadlocks(url)
    with TemporaryDirectory() as directory, children() as running:

        def start(seconds: float) -> Child:
            name = f"worker {counts['processes']}"
            driver = DRIVERS[counts["processes"] % 2]
            path = str(Path(directory, name))
            own = plan._replace(seconds=seconds, isolation=LEVELS[counts["processes"] % 3])
            counts["processes"] += 1
            arguments = url.render_as_string(hide_password=False), driver, path, own, load.publishers, naive
            running.append(Child(work, *arguments))
            return running[-1]

        working = [start(seconds) for _ in range(8)]
        for child in working:
            child.wait_until_ready()
        for child in working:
            child.go()
        ends, kill_at = time.monotonic() + seconds, time.monotonic() + seconds / 8
        while time.monotonic() < ends:
            time.sleep(0.2)
            counts["sessions ended"] += end_a_session(url, random)
            if random.random() < 0.2:
                found["wrong states"] += len(wrong_states(url))
            if time.monotonic() > kill_at:
                kill_at = time.monotonic() + seconds / 8
                killed = random.randrange(len(working))
                working[killed].kill()
                counts["processes killed"] += 1
                working[killed] = start(max(0, ends - time.monotonic()))
                working[killed].wait_until_ready()
                working[killed].go()
        for child in working:
            child.result(60)
        notes = [note for path in sorted(Path(directory).iterdir()) for note in read(path)]
    notes += drained(url)
    found += faults(notes) + Counter({"wrong states at the end": len(wrong_states(url))})
    found["deadlocks counted"] = deadlocks(url) - counted
    found["deadlocks logged"] = _deadlocks_logged() - logged
    counts += Counter(note.what for note in notes if note.what in ("published", "held", "acked"))
    return Outcome(+found, counts)


def read(path: Path) -> list[Note]:
    """Read the records of a worker. An incomplete last line is ignored."""
    whole, _, _cut = path.read_bytes().rpartition(b"\n")
    return [Note(*json.loads(line)) for line in whole.splitlines()]


def _deadlocks_logged() -> int:
    return postgres.logged().count("deadlock detected")


def main() -> int:
    """Run the stress test and print the results."""
    parser = argparse.ArgumentParser(prog="python -m tests.concurrency.postgres_stress", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="for each load")
    parser.add_argument("--load", choices=LOADS, help="only one of the loads")
    parser.add_argument("--naive", action="store_true", help="use the obvious claim, whose errors must be detected")
    given = parser.parse_args()
    failed = False
    try:
        for name in [given.load] if given.load else LOADS:
            outcome = run_stress_test(postgres.database(), given.seconds, LOADS[name], naive=given.naive)
            print(f"{name}, {postgres.described()}")
            for what, number in outcome.counts.items():
                print(f"  {what}: {number:,}")
            for what, number in outcome.faults.most_common(20):
                print(f"  NOT AS IT MUST BE: {what}: {number:,}", flush=True)
            failed = failed or bool(outcome.faults)
    finally:
        postgres.stop()
    return failed


if __name__ == "__main__":
    sys.exit(main())
