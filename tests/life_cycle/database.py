"""The database of the histories, with a clock that they move."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sqlalchemy import URL, Column, Engine, Integer, MetaData, Table, Text, create_engine, delete
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

import qstore
from tests.support import postgres
from tests.support.awaiting import EventLoop
from tests.support.backends import ManualClock

QUEUES = ("default", "reports", "orders")
ORDERED = "orders"

DAY = 86_400

_metadata = MetaData()
_stores = qstore.Tasks(_metadata, queues=["default", "reports"], ordered_queues=[ORDERED])

EFFECTS = Table("effects", _metadata, Column("ref", Text), Column("name", Text))
"""A task with a session adds a row in each step, and one at its end."""

REQUESTS = Table(
    "requests", _metadata, Column("number", Integer, primary_key=True), Column("owner", Text), Column("task", Text)
)
"""A new row sends the task that it names."""


@dataclass
class Database:
    """`engine` is sync. `sessions` are those of the workers: with a `loop`, they are async."""

    engine: Engine
    clock: ManualClock
    sessions: Any
    loop: EventLoop | None = None

    @property
    def is_async(self) -> bool:
        return self.loop is not None

    @property
    def tasks_clock(self) -> ManualClock | None:
        """The argument `clock` of `Tasks`. On PostgreSQL, the clock sets that of the server."""
        return self.clock if self.engine.dialect.name == "sqlite" else None

    def empty(self) -> None:
        """Remove all rows, and begin a new day."""
        stores = _stores.stores
        classes: list[Any] = [EFFECTS, REQUESTS, stores.KvEntry]
        for queue in map(stores.queue, QUEUES):
            classes += queue.DeadLetter, queue.Message
        with self.engine.begin() as connection:
            for each in (*classes, stores.queue(ORDERED).Group):
                connection.execute(delete(each))
            for table in ("attempts", "calls", "parked", "starts", "steps", "signals", "pauses", "totals", "workers"):
                connection.exec_driver_sql(f"DELETE FROM {stores.naming.name('activity', table)}")
        self.clock.now = (self.clock.now // DAY + 1) * DAY + 1


@contextmanager
def open_database(kind: str, folder: Path) -> Iterator[Database]:
    """`kind`: `sqlite` or `postgresql`, perhaps after `async`."""
    clock = ManualClock()
    with ExitStack() as stack:
        if kind.endswith("sqlite"):
            url, async_driver = URL.create("sqlite", database=str(folder / "app.sqlite")), "sqlite+aiosqlite"
        else:
            url, async_driver = postgres.empty_database(), "postgresql+asyncpg"
            stack.callback(postgres.drop, url)
            postgres.use_manual_clock(url)
            clock.control(stack.enter_context(postgres.connect(url)))
        engine = create_engine(url)
        stack.callback(engine.dispose)
        _metadata.create_all(engine)
        if not kind.startswith("async"):
            yield Database(engine, clock, sessionmaker(engine))
            return
        loop, async_engine = EventLoop(), create_async_engine(url.set(drivername=async_driver))
        stack.callback(loop.close)
        stack.callback(lambda: loop.run(async_engine.dispose()))
        yield Database(engine, clock, async_sessionmaker(async_engine), loop)
