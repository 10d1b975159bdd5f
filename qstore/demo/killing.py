"""Runs the tasks of `orders.py` in worker processes, kills two of them, and checks the application's tables."""

import multiprocessing
import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from ctypes import c_int
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from typing import Any

from sqlalchemy import Engine, event, select
from sqlalchemy.orm import Session

from qstore import open_engine
from qstore.demo.orders import Base, Charge, Tracking, place_order, ship, tasks, work

ORDERS = 1000
CUSTOMERS = 50
WORKERS = 4
FATAL_ORDER = 100
"""The first worker that charges this order is killed."""


@dataclass(frozen=True, slots=True)
class Check:
    """A number that the demo has found, and the one that qstore promises."""

    subject: str
    found: int
    promised: int


@dataclass(frozen=True, slots=True)
class Report:
    """The outcome of one part of the demo: sentences about what the workers have done, and the checks."""

    events: list[str]
    checks: list[Check]


class Workers:
    """Worker processes on one file. One is killed in `charge`, and one in `ship`."""

    def __init__(self, path: str, engine: Engine) -> None:
        self._engine = engine
        context = multiprocessing.get_context("spawn")
        self._killed_in_charge = context.RawValue(c_int)
        self._killed_in_ship = context.RawValue(c_int)
        arguments = (path, self._killed_in_charge, self._killed_in_ship)
        self.processes: list[BaseProcess] = [
            context.Process(target=_work, args=arguments, daemon=True) for _ in range(WORKERS)
        ]

    def charge_orders(self) -> Report:
        """Place the orders, and check their charges."""
        with Session(self._engine) as session, session.begin():
            for order_id in range(1, ORDERS + 1):
                place_order(session, f"customer-{order_id % CUSTOMERS}", order_id)
        charges = self._rows_at_the_end(Charge)
        killed = self._killed_in_charge.value
        events = [f"{self._name(killed)} was killed while it charged order {FATAL_ORDER}, before the commit"]
        events += [
            f"{self._name(row.pid)} charged order {FATAL_ORDER}" for row in charges if row.order_id == FATAL_ORDER
        ]
        return Report(events, check_charges(charges, killed))

    def ship_order(self) -> Report:
        """Ship an order, and check its steps."""
        ship.send(self._engine, order_id=17)
        rows = self._rows_at_the_end(Tracking)
        killed = self._killed_in_ship.value
        events = [f"{self._name(row.pid)} {row.status} parcel {row.parcel}" for row in rows]
        kill = f'{self._name(killed)} was killed in the step "send", before the commit'
        events.insert(sum(row.pid == killed for row in rows), kill)
        return Report(events, check_steps(rows, killed))

    def _rows_at_the_end(self, table: type[Charge | Tracking]) -> list[Any]:
        while tasks.find(self._engine, state=["queued", "running"], limit=1):
            if not any(process.is_alive() for process in self.processes):
                break
            time.sleep(0.1)
        with Session(self._engine) as session:
            return list(session.scalars(select(table).order_by(table.id)))

    def _name(self, pid: int) -> str:
        names = {process.pid: f"worker {number}" for number, process in enumerate(self.processes, 1)}
        return names.get(pid, "no worker")


@contextmanager
def running_workers(path: str) -> Iterator[Workers]:
    """Create the application's database, and run its workers until the block ends."""
    with ExitStack() as stack:
        engine = open_engine(path, durability="normal")
        stack.callback(engine.dispose)
        Base.metadata.create_all(engine)
        workers = Workers(path, engine)
        for process in workers.processes:
            process.start()
            stack.callback(process.join)
        for process in workers.processes:
            stack.callback(process.terminate)  # SIGTERM: a worker finishes what it has begun
        yield workers


def check_charges(charges: list[Charge], killed: int) -> list[Check]:
    """Check the charges, in the order of their commits. `killed`: the process id of the killed worker, or 0."""
    charged = {row.order_id for row in charges}
    latest: dict[str, int] = {}
    late = 0
    for row in charges:
        late += row.order_id < latest.get(row.customer, 0)
        latest[row.customer] = max(row.order_id, latest.get(row.customer, 0))
    taken_over = sum(row.order_id == FATAL_ORDER and killed not in (0, row.pid) for row in charges)
    return [
        Check("orders charged", len(charged), ORDERS),
        Check("charged more than once", len(charges) - len(charged), 0),
        Check("charged out of their customer's order", late, 0),
        Check("taken over from the killed worker", taken_over, 1),
    ]


def check_steps(rows: list[Tracking], killed: int) -> list[Check]:
    """Check the rows of the steps of one call. `killed`: as in `check_charges`."""
    return [
        Check("steps finished before the kill", sum(row.pid == killed for row in rows), 2),
        Check("steps finished by another worker", sum(row.pid != killed for row in rows), 1),
        Check("steps that took effect more than once", len(rows) - len({row.status for row in rows}), 0),
        Check("different parcel numbers", len({row.parcel for row in rows}), 1),
    ]


def _work(path: str, killed_in_charge: c_int, killed_in_ship: c_int) -> None:
    """Run a worker that is killed between an INSERT and its commit, unless another worker was killed there."""

    @event.listens_for(Base, "after_insert", propagate=True)
    def after_insert(_mapper: object, _connection: object, row: Base) -> None:
        if isinstance(row, Charge) and row.order_id == FATAL_ORDER:
            _kill_once(killed_in_charge)
        elif isinstance(row, Tracking) and row.status == "sent":
            _kill_once(killed_in_ship)

    engine = open_engine(path, durability="normal")
    work(engine)
    engine.dispose()


def _kill_once(killed: c_int) -> None:
    if not killed.value:  # SQLite's write lock keeps the other workers out
        killed.value = os.getpid()
        if hasattr(signal, "SIGKILL"):
            os.kill(os.getpid(), signal.SIGKILL)
        os._exit(1)  # Windows has no SIGKILL. This also ends the process without any clean-up
