"""An application with one table of its own and three queues. Each test adds its tasks."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import pytest
from sqlalchemy import Engine, String, select
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from qstore.calls.causes import Cause
from qstore.calls.operations import Calls
from tests.support.backends import ManualClock
from tests.support.databases import async_url

QUEUES = ("default", "reports", "orders")
BOTH_KINDS = ("default", "orders")
"""A queue of each kind."""

SHORT_TEXT = String().with_variant(String(255), "mysql")
"""The type of a text column. MySQL needs a length."""


class Own(DeclarativeBase):
    pass


class Note(Own):
    __tablename__ = "notes"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str] = mapped_column(SHORT_TEXT, unique=True)


def new_base() -> Any:
    class Base(DeclarativeBase):
        pass

    return Base


class Application:
    """One release of the application. `is_async`: whether its workers are async."""

    def __init__(self, engine: Engine, clock: ManualClock, *, is_async: bool = False) -> None:
        self.engine, self.clock, self.is_async = engine, clock, is_async
        self.base = new_base()
        timed: dict[str, Any] = {"clock": clock} if engine.dialect.name == "sqlite" else {}
        self.tasks = qstore.Tasks(self.base, queues=["default", "reports"], ordered_queues=["orders"], **timed)
        self.sessions = sessionmaker(engine)
        self.calls: list[Any] = []

    def next_release(self) -> Application:
        """Return an application on the same database that has no tasks yet."""
        return Application(self.engine, self.clock, is_async=self.is_async)

    def task(self, **options: Any) -> Callable[[Callable[..., Any]], Any]:
        """Register a function. If it has a session, an async application gets its async twin."""

        def register(function: Callable[..., Any]) -> Any:
            needs_twin = self.is_async and function.__annotations__.get("session") is Session
            return self.tasks.task(**options)(_async_twin(function) if needs_twin else function)

        return register

    def recorder(self, **options: Any) -> Any:
        """Register the task `record`, which adds its argument to `calls`."""

        def record(value: Any = None) -> None:
            self.calls.append(value)

        return self.task(**options)(record)

    def writer(self, **options: Any) -> Any:
        """Register the task `write`, which adds a note in the worker's session."""

        def write(session: Session, text: str) -> None:
            session.add(Note(text=text))

        return self.task(**options)(write)

    def drain(self, **options: Any) -> int:
        """Let a worker handle all messages that are due."""
        if not self.is_async:
            return self.tasks.worker(self.sessions, **options).drain()

        async def drain() -> int:
            async with self.async_engine() as engine:
                return await self.tasks.worker(async_sessionmaker(engine), **options).drain()

        return asyncio.run(drain())

    @contextmanager
    def running(self, **options: Any) -> Iterator[None]:
        """Run a worker in the background."""
        ended = threading.Event()

        async def run() -> None:
            async with self.async_engine() as engine, self.tasks.worker(async_sessionmaker(engine), **options):
                await asyncio.to_thread(ended.wait)

        worker = None if self.is_async else self.tasks.worker(self.sessions, **options)
        thread = threading.Thread(target=worker.run if worker else lambda: asyncio.run(run()))
        thread.start()
        try:
            yield
        finally:
            ended.set()
            if worker:
                worker.stop()
            thread.join()

    @asynccontextmanager
    async def async_engine(self) -> AsyncIterator[AsyncEngine]:
        options = {"isolation_level": "READ COMMITTED"} if self.engine.name == "mysql" else {}
        engine = create_async_engine(async_url(self.engine.url), **options)
        try:
            yield engine
        finally:
            await engine.dispose()

    def queue(self, name: str) -> Any:
        """Return the repository of a queue. Like another program, it does not record a call that it deletes."""
        return self.tasks.call_stores(self.engine).queue(name)

    def put(self, queue: str, **fields: Any) -> int:
        """Write a message as another program does."""
        if queue == "orders":
            return self.tasks.stores.transport(self.engine, name=queue, event_type=dict).publish("group", fields)
        return int(self.queue(queue).send(fields))

    def waiting(self, queue: str = "default") -> list[Any]:
        return list(self.queue(queue).peek())

    def reasons(self, queue: str = "default") -> list[str]:
        """Return why each dead letter was set aside."""
        with self.sessions() as session:
            return list(session.scalars(select(self.tasks.stores.queue(queue).DeadLetter.reason)))

    def why_cancelled(self, call: qstore.Sent) -> Cause | None:
        with qstore.open_view(self.engine) as view:
            return Calls(view.places, self.tasks.clock).why_cancelled(call.ref)

    def notes(self) -> list[str]:
        with self.sessions() as session:
            return notes_in(session)

    def rows_of_waiting(self) -> dict[str, int]:
        """Count the rows of those tables for waiting calls that have any."""
        name = self.tasks.stores.naming.name
        with self.engine.connect() as connection:
            counts = {
                table: connection.exec_driver_sql(f"SELECT count(*) FROM {name('activity', table)}").scalar_one()
                for table in ("parked", "starts", "steps", "signals")
            }
        return {table: count for table, count in counts.items() if count}

    def stored_keys(self) -> list[str]:
        """Return the keys that are stored in the localkv, also expired ones, except those that outlast their calls."""
        with self.sessions() as session:
            keys = session.scalars(select(self.tasks.stores.KvEntry.key))
            of_signals = "qstore:signal:", "qstore:received:", "qstore:receipt-note:"
            outlasting = "qstore:cancelled:", "qstore:latest:", *of_signals
            return [key for key in keys if not key.startswith(outlasting)]


def message() -> qstore.CurrentMessage:
    """Return the message of the running task."""
    found = qstore.current_message()
    assert found is not None
    return found


@contextmanager
def refusing(engine: Engine, action: str, table: object) -> Iterator[None]:
    """Let each INSERT or DELETE of a row fail."""
    trigger = f"CREATE TRIGGER refuse BEFORE {action} ON {table} FOR EACH ROW"
    create, drop = f"{trigger} BEGIN SELECT raise(ABORT, 'no'); END", "DROP TRIGGER refuse"
    if engine.name == "postgresql":
        function = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$"
        create, drop = f"{function}; {trigger} EXECUTE FUNCTION refuse()", "DROP FUNCTION refuse CASCADE"
    elif engine.name == "mysql":
        create = f"{trigger} SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'no'"
    with engine.begin() as connection:
        connection.exec_driver_sql(create)
    try:
        yield
    finally:
        with engine.begin() as connection:
            connection.exec_driver_sql(drop)


def notes_in(session: Session) -> list[str]:
    return list(session.scalars(select(Note.text).order_by(Note.id)))


def _async_twin(function: Callable[..., Any]) -> Callable[..., Any]:
    async def twin(session: AsyncSession, *args: Any, **kwargs: Any) -> Any:
        return await session.run_sync(function, *args, **kwargs)

    signature = inspect.signature(function)
    first, *rest = signature.parameters.values()
    twin.__name__ = twin.__qualname__ = function.__name__
    twin.__annotations__ = {**function.__annotations__, "session": AsyncSession}
    vars(twin)["__signature__"] = signature.replace(parameters=[first.replace(annotation=AsyncSession), *rest])
    return twin


only_sqlite = pytest.mark.parametrize("app", ["sqlite"], indirect=True)
"""For what only SQLite has, such as its write lock."""

no_statements = only_sqlite
"""For tests that do not reach the database, such as those of argument checks."""
