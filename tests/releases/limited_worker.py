"""A worker whose tasks have concurrency limits: `python -m tests.releases.limited_worker URL`.

While a task runs, the working directory has a file with the name `run ID ATTEMPT PID LIMITS`.
"""

import os
import sys
import time
from pathlib import Path

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore

LEASE = 2

AT_ONCE = {"exports": 2, "mails": 3, "customer0": 2, "customer1": 2}
"""The most calls under each limit, or each key of a limit."""


class Base(DeclarativeBase):
    pass


class Effect(Base):
    __tablename__ = "effects"
    id: Mapped[int] = mapped_column(primary_key=True)
    ref: Mapped[str]


tasks = qstore.Tasks(Base, defaults={"max_attempts": None, "retry_delay": 0})


def work(session: Session, *limits: str) -> None:
    message = qstore.current_message()
    assert message is not None
    marker = Path(f"run {message.id} {message.attempt} {os.getpid()} {','.join(limits)}")
    marker.touch()
    time.sleep(0.05)
    marker.unlink()
    session.add(Effect(ref=message.ref))


@tasks.task(limit=qstore.Limit(at_once=AT_ONCE["exports"]))
def export(session: Session) -> None:
    work(session, "exports")


@tasks.task(
    limit=[
        qstore.Limit(name="mails", at_once=AT_ONCE["mails"]),
        qstore.Limit(name="customer", by="customer", at_once=AT_ONCE["customer0"]),
    ]
)
def mail(session: Session, customer: int) -> None:
    work(session, "mails", f"customer{customer}")


if __name__ == "__main__":
    worker = tasks.worker(sessionmaker(create_engine(sys.argv[1])), concurrency=4, visibility=LEASE)
    Path(f"ready {os.getpid()}").touch()
    worker.run()
