"""A queue with its activity store, on any back end."""

from copy import copy
from dataclasses import replace
from typing import Any

from sqlalchemy import NullPool, create_engine
from sqlalchemy.dialects import postgresql

from qstore import Event, migrate
from qstore.activity import Attempt
from qstore.formats import ALL_FORMATS
from qstore.formats.activity import V1_1
from tests.support.backends import AsyncBackend, Backend, ManualClock, MySQLServerBackend, ServerBackend

DAY = 86_400


class Watched:
    """A queue on a back end that threads can share, whose database has the activity store."""

    def __init__(self, backend: Backend, store: str = "localqueue") -> None:
        self.backend, self.store, self.clock = backend, store, ManualClock()
        backend.make(store)
        if isinstance(backend, ServerBackend):
            naming, dialect = backend.naming, postgresql.dialect()
            later = V1_1.create(naming, dialect)
            for statement in (*ALL_FORMATS["activity"].schemas["postgresql"].tables, *later):
                backend.sql("activity", statement)
        elif isinstance(backend, MySQLServerBackend):
            migrate.upgrade(create_engine(backend.url, poolclass=NullPool), stores=["activity"])
        else:
            engine = create_engine(f"sqlite:///{backend.path(store)}")
            migrate.upgrade(engine, naming=backend.naming, stores=(store, "activity"))
            engine.dispose()
        self._open()

    def again(self) -> Watched:
        """Return the same queue as another process has it."""
        other = copy(self)
        other._open()
        return other

    def _open(self) -> None:
        backend = self.backend
        self.queue: Any = getattr(backend, self.store)(clock=self.clock)
        self.unwrapped = self.queue
        if isinstance(backend, AsyncBackend):
            self.unwrapped = self.queue.count_ready.__wrapped__.__self__
        self.activity = self.unwrapped.activity
        if isinstance(backend, AsyncBackend):
            self.activity = backend.loop.sync(self.activity)

    def rows(self, columns: str, table: str, rest: str = "") -> list[tuple[Any, ...]]:
        """Read a table of the activity store as another program would."""
        return self.backend.sql(self.store, f"SELECT {columns} FROM {self.backend.table('activity', table)} {rest}")

    def attempts(self) -> list[tuple[int, int]]:
        """Return the message and the number of each attempt."""
        return self.rows("message_id, attempt", "attempts", "ORDER BY id")

    def attempt(self, message_id: int, outcome: str = "failed", attempt: int = 1, **others: Any) -> Attempt:
        return replace(Attempt(self.store, message_id, None, None, attempt, outcome, "w", 0.0), **others)

    def send(self, group: str = "g") -> int:
        id: int = self.queue.publish(group, Event(kind="k")) if self.store == "transport" else self.queue.send("m")
        return id

    def take(self) -> Any:
        return self.queue.claim("w", 30) if self.store == "transport" else self.queue.receive()[0]

    def prune(self, history: float | None = None, *, times: int = 1) -> list[int]:
        return [self.activity.prune(self.unwrapped, history=history) for _ in range(times)]
