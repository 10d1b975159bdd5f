"""The application of `qstore demo`: it charges orders, and ships one in three steps."""

import os
import random

from sqlalchemy import Engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from qstore import Tasks, steps


class Base(DeclarativeBase):
    """The tables of the application."""


class Order(Base):
    """An order of a customer."""

    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]


class Charge(Base):
    """A worker has charged an order. No constraint prevents a second charge."""

    __tablename__ = "charges"

    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int]
    customer: Mapped[str]
    pid: Mapped[int] = mapped_column(default=os.getpid)


class Tracking(Base):
    """A worker has packed, labelled or sent a parcel."""

    __tablename__ = "tracking"

    id: Mapped[int] = mapped_column(primary_key=True)
    parcel: Mapped[str]
    status: Mapped[str]
    pid: Mapped[int] = mapped_column(default=os.getpid)


tasks = Tasks(Base, ordered_queues=["charges"])


@tasks.task(queue="charges", group="customer")
def charge(session: Session, customer: str, order_id: int) -> None:
    """The row is committed together with the end of the call."""
    session.add(Charge(order_id=order_id, customer=customer))


def place_order(session: Session, customer: str, order_id: int) -> None:
    """The order and its call are committed together, or not at all."""
    session.add(Order(id=order_id, customer=customer))
    charge.send(session, customer=customer, order_id=order_id)


@tasks.task(atomic=False)
def ship(session: Session, order_id: int) -> None:
    """Each step commits its rows together with its result."""
    parcel = steps.run("pack", pack, session, order_id)
    steps.run("label", track, session, parcel, "labelled")
    steps.run("send", track, session, parcel, "sent")


def pack(session: Session, order_id: int) -> str:
    """Return the number of a new parcel. It is random, so a second call would return another one."""
    parcel = f"{order_id}-{random.randrange(100_000, 1_000_000)}"  # noqa: S311  not a secret
    track(session, parcel, "packed")
    return parcel


def track(session: Session, parcel: str, status: str) -> None:
    """Write what has happened to a parcel."""
    session.add(Tracking(parcel=parcel, status=status))


def work(engine: Engine) -> None:
    """Run tasks until SIGTERM. If this process dies, another worker gets its calls after two seconds."""
    tasks.worker(sessionmaker(engine), visibility=2).run()
