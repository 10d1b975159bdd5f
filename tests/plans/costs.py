"""Counts what a call costs, independent of the speed and load of the machine.

    statements  that SQLite runs; a trigger counts as one statement, and so does each of its steps
    pages       that it writes to the WAL
    calls       of Python and C functions, with Python 3.15

If a change of the costs is intended, run `python -m tests.plans.costs > tests/plans/costs.txt`.
"""

import os
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from sqlalchemy import Engine

from qstore import Event, LocalKvRepository, LocalQueueRepository, TransportRepository, open_engine
from qstore.backends.sqlite.file import CLOCK_TICK
from tests.support.sweeps import fix_sweeps
from tests.support.twins import store_connection

__all__ = ["COSTS", "Cost", "counted", "operations", "shown", "table", "written"]

COSTS = Path(__file__).with_name("costs.txt")

NOW = 1_700_000_000.5
EVENT = Event.model_validate({"id": "0" * 32, "kind": "placed", "data": {"total": 40}})

FRAME_HEADER = 24
"""Bytes before each page in SQLite's WAL."""

REPEATS = 3

TABLES = {"transport": "messages", "localkv": "kv", "localqueue": "messages"}


class Cost(NamedTuple):
    """The cost of one call."""

    statements: int
    pages: int
    calls: int


Operations = dict[str, tuple[Engine, Callable[[], object]]]
"""The operations and the engine of each. They can be called repeatedly, in this order."""


@contextmanager
def operations(directory: str, added: str = "") -> Iterator[Operations]:
    """Return the most frequent operations on small stores.

    `added` is SQL to execute on each store. `{}` is its table.
    """
    with ExitStack() as stack:
        engines = {
            store: stack.enter_context(_opened(store, os.path.join(directory, f"{store}.sqlite"), added))
            for store in TABLES
        }
        transport = TransportRepository(engines["transport"], clock=lambda: NOW)
        kv = LocalKvRepository(engines["localkv"], clock=lambda: NOW)
        queue = LocalQueueRepository(engines["localqueue"], clock=lambda: NOW)
        for number in range(100):
            transport.publish(f"g{number}", EVENT)
            kv.put(f"k{number}", b"before")
            queue.send("payload")
        leases, received, keys = [], [], iter(range(1000, 2000))

        calls: dict[str, Callable[[], object]] = {
            "localkv get": lambda: kv.get("k5"),
            "localkv put, overwriting": lambda: kv.put("k5", b"%06d" % next(keys)),
            "localkv put, new key": lambda: kv.put(f"k{next(keys)}", b"new"),
            "transport publish": lambda: transport.publish("g50", EVENT),  # no claim gets this far
            "transport publish, new group": lambda: transport.publish(f"g{next(keys)}", EVENT),
            "transport claim": lambda: leases.append(transport.claim("worker", 60)),
            "transport ack": lambda: transport.ack(leases.pop()),  # type: ignore[arg-type]  # there was one
            "localqueue send": lambda: queue.send("payload"),
            "localqueue receive(1)": lambda: received.extend(queue.receive(1)),
            "localqueue receive(10)": lambda: received.extend(queue.receive(10)),
            "localqueue ack": lambda: queue.ack(received.pop().receipt_handle),
        }
        yield {name: (engines[name.split()[0]], call) for name, call in calls.items()}


def counted(engine: Engine, call: Callable[[], object]) -> Cost:
    """Count the cost of a call. The operation is called several times, and the lowest count is returned.

    Some calls also check whether the file still exists. Some split a page, and which ones depends on SQLite's version.
    """
    repeats = [_counted_once(engine, call) for _ in range(REPEATS + 1)]
    return Cost(
        statements=min(cost.statements for cost in repeats),
        pages=min(cost.pages for cost in repeats),
        calls=min(cost.calls for cost in repeats),
    )


def _counted_once(engine: Engine, call: Callable[[], object]) -> Cost:
    with store_connection(engine) as connection:
        frame = int(connection.execute("PRAGMA page_size").fetchone()[0]) + FRAME_HEADER
    statements: list[str] = []
    before = _log(engine)
    connection.set_trace_callback(statements.append)
    calls = _calls(call)
    connection.set_trace_callback(None)
    pages = (_log(engine) - before) // frame
    return Cost(len(statements), pages, calls)


def table(added: str = "") -> dict[str, Cost]:
    """Count the cost of each operation."""
    with TemporaryDirectory() as directory, operations(directory, added) as each:
        for _, call in each.values():
            for _ in range(REPEATS + 2):
                call()
        time.sleep(2 * CLOCK_TICK)  # writes check more until the directory has been unchanged for this time
        return {name: counted(engine, call) for name, (engine, call) in each.items()}


def written() -> dict[str, Cost]:
    """Read the cost of each operation from `costs.txt`."""
    rows = [line for line in COSTS.read_text(encoding="utf-8").splitlines() if line and not line.startswith("#")]
    parted = [row.rsplit(maxsplit=3) for row in rows]
    return {name: Cost(*map(int, figures)) for name, *figures in parted}


@contextmanager
def _opened(store: str, path: str, added: str) -> Iterator[Engine]:
    made: dict[str, Callable[[str], Any]] = {
        "transport": TransportRepository[Event].open,
        "localkv": LocalKvRepository.open,
        "localqueue": LocalQueueRepository.open,
    }
    made[store](f"sqlite:///{path}").close()
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(added.format(TABLES[store]))
    engine = open_engine(path, durability="normal")
    try:
        yield engine
    finally:
        engine.dispose()


def _log(engine: Engine) -> int:
    """Return the size of the WAL in bytes. These few calls do not cause a checkpoint."""
    return os.stat(f"{engine.url.database}-wal").st_size


def _calls(call: Callable[[], object]) -> int:
    count = 0

    def profile(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event in {"call", "c_call"}

    sys.setprofile(profile)
    try:
        call()
    finally:
        sys.setprofile(None)
    return count - 1  # without the call that ends the profile


def shown(costs: dict[str, Cost]) -> str:
    """Return the costs in the format of `costs.txt`."""
    rows = ["# The cost of one call on a small store. tests/plans/costs.py explains the columns."]
    rows += [f"# {'operation':<30} {'statements':>10} {'pages':>6} {'calls':>6}"]
    rows += [f"{name:<32} {cost.statements:>10} {cost.pages:>6} {cost.calls:>6}" for name, cost in costs.items()]
    return "\n".join(rows)


if __name__ == "__main__":
    fix_sweeps()
    print(shown(table()))
