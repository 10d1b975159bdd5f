"""Many processes change a row and send with `unique=`, while workers run."""

import time
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from tests.concurrency.processes import Ready, children
from tests.tasks.application import wait_until

SENDERS = 16
METERS = 15
"""Each meter is a trial of its own: all senders change it once, and no later message repairs a lost one."""


class Base(DeclarativeBase):
    pass


class Meter(Base):
    __tablename__ = "meters"

    id: Mapped[int] = mapped_column(primary_key=True)
    reading: Mapped[int] = mapped_column(default=0)


class Bill(Base):
    __tablename__ = "bills"

    id: Mapped[int] = mapped_column(primary_key=True)
    meter: Mapped[int]
    reading: Mapped[int]


tasks = qstore.Tasks(Base)


@tasks.task
def bill(session: Session, meter: int) -> None:
    session.add(Bill(meter=meter, reading=session.get_one(Meter, meter).reading))


def engine_of(url: URL) -> Engine:
    return create_engine(url, connect_args={"timeout": 60} if url.get_backend_name() == "sqlite" else {})


def send(ready: Ready, url: URL) -> int:
    """Returns the number of new messages."""
    sessions, new = sessionmaker(engine_of(url)), 0
    ready()
    for meter in range(METERS):
        with sessions.begin() as session:
            session.execute(update(Meter).where(Meter.id == meter).values(reading=Meter.reading + 1))
            new += bill.options(unique=f"meter:{meter}").send(session, meter).is_new
            time.sleep(0.002)  # in this time, a worker can claim the message that made this one superfluous
    return new


def work(ready: Ready, url: URL) -> None:
    worker = tasks.worker(sessionmaker(engine_of(url)), concurrency=2)
    ready()
    worker.run()


@pytest.mark.slow
def test_the_last_change_is_always_handled(empty_engine: Engine) -> None:
    Base.metadata.create_all(empty_engine)
    with Session(empty_engine) as session, session.begin():
        session.add_all(Meter(id=meter) for meter in range(METERS))
    calls: list[tuple[Any, ...]] = [(work, empty_engine.url)] * 2 + [(send, empty_engine.url)] * SENDERS
    with children(*calls) as started:
        for child in started:
            child.wait_until_ready()
        for child in started:
            child.go()
        new = sum(child.result() for child in started[2:])
        wait_until(lambda: not tasks.repository(empty_engine, "default").peek())
    with Session(empty_engine) as session:
        bills = session.scalars(select(Bill)).all()
    assert {each.meter for each in bills if each.reading == SENDERS} == set(range(METERS))
    assert len(bills) == new
