"""The demo: calls of two stores with their results, and an application whose workers charge orders.

One of the workers is killed while it charges an order. The application's tables then show that nothing was lost.
"""

from __future__ import annotations

import inspect
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stdout
from dataclasses import dataclass
from io import StringIO
from typing import Any

from sqlalchemy import Engine, Select, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, aliased, mapped_column, sessionmaker

from qstore import Event, Lease, LocalKvRepository, LocalQueueRepository, Worker
from qstore.backends.engines import open_engine
from qstore.errors import InvalidInput
from qstore.mounting import mount

CALLS = """
queue = LocalQueueRepository.open(directory)
queue.send({"resize": "cat.png"})
[message] = queue.receive(visibility_timeout=60)
message.payload
queue.ack(message)

kv = LocalKvRepository.open(directory)
kv.put("leader", b"worker-1", ttl=30, if_not_exists=True)
kv.put("leader", b"worker-2", ttl=30, if_not_exists=True)
"""

FILES = ("localkv.sqlite", "localqueue.sqlite", "application.sqlite")

ORDERS = 1000
CUSTOMERS = 50
WORKERS = 4
VISIBILITY = 2.0
"""Seconds after which another worker gets the message of the killed worker."""

KILLED_AFTER = 20
"""The number of orders that the first worker charges before it is killed."""


class Base(DeclarativeBase):
    """The tables of the application."""


class Order(Base):
    """An order of a customer."""

    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]


class Charge(Base):
    """A worker has charged an order."""

    __tablename__ = "charges"

    id: Mapped[int] = mapped_column(primary_key=True)
    order: Mapped[int]
    customer: Mapped[str]
    worker: Mapped[int]


stores = mount(Base, stores=("transport",))

Handler = Callable[[Session, Lease[Event]], None]


def place_order(session: Session, number: int, customer: str) -> None:
    """Write an order and its message in one transaction."""
    session.add(Order(id=number, customer=customer))
    event = Event(kind="placed", data={"order": number})
    stores.transport(session).publish(customer, event)


def charge(session: Session, lease: Lease[Event]) -> None:
    """Charge an order. The worker commits the charge together with the ack."""
    order, customer = lease.event.data["order"], lease.group_id
    session.add(Charge(order=order, customer=customer, worker=os.getpid()))


def create_worker(engine: Engine, handler: Handler = charge) -> Worker:
    """Create a worker that calls the handler for each message."""
    transport, sessions = stores.transport(engine), sessionmaker(engine)
    return Worker(transport, handler, session=sessions, visibility=VISIBILITY)


APPLICATION = "\n\n".join(inspect.getsource(function) for function in (place_order, charge, create_worker))
"""The code of the application, as the demo runs it."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The number of charged orders, and the order that the killed worker had."""

    charged: int
    abandoned: int | None


@dataclass(frozen=True, slots=True)
class Result:
    """A number that the demo found, and the one that qstore promises."""

    subject: str
    found: int
    promised: int

    @property
    def is_kept(self) -> bool:
        """Whether the promise was kept."""
        return self.found == self.promised


def prepare_directory(directory: str, files: Iterable[str] = FILES) -> None:
    """Create the directory. InvalidInput if it contains one of the files that the demo creates."""
    for name in files:
        if os.path.exists(os.path.join(directory, name)):
            raise InvalidInput("dir", f"expected a directory without stores, found {name} in {directory}")
    os.makedirs(directory, exist_ok=True)


def run_calls(directory: str) -> Iterator[str]:
    """Run the calls. Yields each of them with its result, as Python's prompt shows them."""
    names: dict[str, Any] = {
        "directory": directory,
        "LocalKvRepository": LocalKvRepository,
        "LocalQueueRepository": LocalQueueRepository,
    }
    for line in filter(None, CALLS.splitlines()):
        output = StringIO()
        with redirect_stdout(output):
            exec(compile(line, "demo", "single"), names)  # noqa: S102  it is in this file
        yield f">>> {line}\n{output.getvalue()}"
    for store in ("queue", "kv"):
        names[store].close()


def run_workers(directory: str) -> Iterator[Progress | Result]:
    """Place orders, and charge them with several workers, of which one is killed. The results come last."""
    path = os.path.join(directory, "application.sqlite")
    engine = open_engine(path, durability="normal")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        for number in range(1, ORDERS + 1):
            place_order(session, number, f"customer-{number % CUSTOMERS}")
        session.commit()
    context = multiprocessing.get_context("spawn")
    workers = [context.Process(target=_work, args=(number == 0, path), daemon=True) for number in range(WORKERS)]
    for worker in workers:
        worker.start()
    killed, charged, abandoned = workers[0], 0, None
    while charged < ORDERS and any(worker.is_alive() for worker in workers):
        time.sleep(0.05)
        charged = _number(engine, select(func.count(Charge.order.distinct())))
        if killed.exitcode and abandoned is None:
            message = stores.TransportMessage  # of order 1, it has the seq 1, and so on
            abandoned = _number(engine, select(message.seq).where(message.locked_by.contains(f"-{killed.pid}-")))
        yield Progress(charged, abandoned)
    for worker in workers:
        worker.terminate()  # SIGTERM: a worker finishes what it has begun
        worker.join()
    yield from _results(engine, abandoned, killed.pid)
    engine.dispose()


def _results(engine: Engine, abandoned: int | None, killed: int | None) -> Iterator[Result]:
    charged = func.count(Charge.order.distinct())
    yield Result("orders charged", _number(engine, select(charged)), ORDERS)
    yield Result("charged more than once", _number(engine, select(func.count(Charge.id) - charged)), 0)
    later = aliased(Charge)
    overtaken = (Charge.customer == later.customer) & (Charge.id < later.id) & (Charge.order > later.order)
    out_of_order = select(func.count(Charge.id)).join(later, overtaken)
    yield Result("charged out of order of their customer", _number(engine, out_of_order), 0)
    taken_over = select(func.count(Charge.id)).where(Charge.order == abandoned, Charge.worker != killed)
    yield Result("taken over from the killed worker", _number(engine, taken_over), 1)


def _work(is_killed: bool, path: str) -> None:
    """Charge orders until the process gets a signal."""
    engine = open_engine(path, durability="normal")
    create_worker(engine, _charge_until_killed if is_killed else charge).run()
    engine.dispose()


def _charge_until_killed(session: Session, lease: Lease[Event]) -> None:
    charge(session, lease)
    if session.scalar(select(func.count(Charge.id)).where(Charge.worker == os.getpid())) == KILLED_AFTER:
        # This is after the charge, and before the commit.
        if hasattr(signal, "SIGKILL"):
            os.kill(os.getpid(), signal.SIGKILL)
        os._exit(1)  # Windows has no SIGKILL. This also ends the process without any clean-up


def _number(engine: Engine, query: Select[Any]) -> int:
    with engine.connect() as connection:
        return int(connection.execute(query).scalar() or 0)
