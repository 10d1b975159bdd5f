"""The database of the histories, with a clock that they move."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sqlalchemy import URL, Column, Engine, Integer, MetaData, Table, Text, create_engine, delete
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

import qstore
from tests.support import mysql, postgres
from tests.support.awaiting import EventLoop
from tests.support.backends import ManualClock
from tests.support.databases import async_url, for_worker
from tests.support.server_clocks import following

QUEUES = ("default", "reports", "orders")
ORDERED = "orders"

DAY = 86_400

_metadata = MetaData()
_stores = qstore.Tasks(_metadata, queues=["default", "reports"], ordered_queues=[ORDERED])

EFFECTS = Table(
    "effects", _metadata, Column("id", Integer, primary_key=True), Column("ref", Text), Column("name", Text)
)
"""A task with a session adds a row in each step and before each commit, and one at its end."""

REQUESTS = Table(
    "requests", _metadata, Column("number", Integer, primary_key=True), Column("owner", Text), Column("task", Text)
)
"""A new row sends the task that it names."""


def effects_topic(tasks: qstore.Tasks, bind: Any) -> Any:
    """Return the topic that gets an entry with each row of `EFFECTS`. The entries outlast each history."""
    return tasks.localkv(bind).topic("effects", tuple[str, str], ttl=3650 * DAY)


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
        """The argument `clock` of `Tasks`. On a server, the clock sets that of the database."""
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
    """`kind`: `sqlite`, `postgresql` or `mysql`, perhaps after `async`. On MySQL, requests are REPEATABLE READ."""
    clock = ManualClock(time.time())  # on a server, a send to an ordered queue has the time of this machine
    with ExitStack() as stack:
        if kind.endswith("sqlite"):
            url = URL.create("sqlite", database=str(folder / "app.sqlite"))
        else:
            server = mysql if kind.endswith("mysql") else postgres
            url = server.empty_database()
            stack.callback(server.drop, url)
            stack.enter_context(following(url, clock))
        engine = create_engine(url)
        stack.callback(engine.dispose)
        _metadata.create_all(engine)
        if not kind.startswith("async"):
            yield Database(engine, clock, sessionmaker(for_worker(engine)))
            return
        loop, async_engine = EventLoop(), create_async_engine(async_url(url))
        stack.callback(loop.close)
        stack.callback(lambda: loop.run(async_engine.dispose()))
        yield Database(engine, clock, async_sessionmaker(for_worker(async_engine)), loop)
