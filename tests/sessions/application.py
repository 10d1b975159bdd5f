"""The tables that the programs change, and the tasks that they send."""

from sqlalchemy import String, column, table
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import qstore


class Base(DeclarativeBase):
    pass


class Row(Base):
    """A row that belongs to the operation at one place of a program, in one run of that program."""

    __tablename__ = "effects"
    run: Mapped[int] = mapped_column(primary_key=True)
    place: Mapped[int] = mapped_column(primary_key=True)
    part: Mapped[int] = mapped_column(primary_key=True, default=0)
    note: Mapped[str] = mapped_column(String(20), default="new")


SHARED_RUN = 0
"""All programs read the rows with this number, and none changes them."""
SHARED_PLACES = range(5)
PLACE_OF_AROUND = -1

foreign_rows = table("foreign_effects", column("run"), column("place"))
stores = qstore.mount(Base)
tasks = qstore.Tasks(Base, queues=["default", "aio"])
idle_tasks = qstore.Tasks(Base, queues=["idle"])
"""No worker runs these tasks, so their calls stay in the queue."""


@idle_tasks.task(queue="idle")
def sent(run: int, place: int) -> None: ...


@idle_tasks.task(queue="idle")
def sent_once() -> None: ...


def send_once(bind) -> None:
    """Send a unique call. Each database has that call from the start, so the send of a program is skipped."""
    sent_once.options(unique="once").send(bind)
