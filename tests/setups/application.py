"""The application that takes the tour. Each set-up is a subclass, which overrides what it does differently.

The tour is sync code. With an async driver, it runs in one of SQLAlchemy's greenlets, where `done` awaits a result.
So qstore gets real async engines, sessions and tasks.
"""

import asyncio
import inspect
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import wraps
from typing import Any

import sqlalchemy
from sqlalchemy import Column, Integer, NullPool, Text, create_engine, make_url, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn

import qstore
from qstore import steps
from tests.support import mysql, postgres
from tests.support.application import new_base

SQLITE = ("sqlite",)
POSTGRESQL = ("postgresql",)
MYSQL = ("mysql",)
ALL = (*SQLITE, *POSTGRESQL, *MYSQL)


class Planned(Exception):
    """The error of a task that fails on purpose."""


def done(result):
    """Return the result of a sync or an async call."""
    return await_only(result) if inspect.isawaitable(result) else result


@contextmanager
def entered(manager):
    """Enter a sync or an async context manager, which does not get to see exceptions."""
    is_async = hasattr(manager, "__aenter__")
    value = done(manager.__aenter__()) if is_async else manager.__enter__()
    try:
        yield value
    finally:
        done((manager.__aexit__ if is_async else manager.__exit__)(None, None, None))


class Application:
    title = ""
    """The name of the set-up in the manual."""
    databases: tuple[str, ...] = ALL
    driver = ""
    is_async = False
    work_hides_stores = False
    """Whether `work` chooses a tenant, so that the task's own `send` cannot reach qstore's tables afterwards."""
    engine_options: dict[str, Any] = {}  # noqa: RUF012  subclasses replace it
    session_options: dict[str, Any] = {}  # noqa: RUF012  subclasses replace it
    tasks_options: dict[str, Any] = {}  # noqa: RUF012  subclasses replace it
    around: Any = None
    schema: str | None = None
    """The schema in which the tables of qstore are."""
    command_options: tuple[str, ...] = ()
    logged_errors: tuple[type[Exception], ...] = (Planned,)
    """The errors that the worker may log."""

    def __init__(self, database, folder, cleanup):
        self.database, self.folder, self.cleanup = database, folder, cleanup
        self.effects: list[str] = []
        """What the tasks have done outside the database."""
        self.events: list[qstore.WorkerEvent] = []
        self._expected_rows, self._expected_effects = Counter(), Counter()

        self.base = new_base()
        columns = {"id": Column(Integer, primary_key=True), "text": Column(Text)}
        self.Note: Any = type("Note", (self.base,), {"__tablename__": "notes", **columns})
        columns = {"id": Column(Integer, primary_key=True), "kind": Column(Text), "state": Column(Text)}
        self.Parcel: Any = type("Parcel", (self.base,), {"__tablename__": "parcels", **columns})
        self.stores = self.mount()

        self.url = self.create_database()
        self.owner = create_engine(self.url, poolclass=NullPool)
        """The engine of the migrations. The checks also use it, so that they do not depend on the set-up."""
        self.create_tables()
        self.engine = self.create_engine()
        cleanup.callback(lambda: done(self.engine.dispose()))
        self.sessions = self.create_sessions()

    # What set-ups override

    def mount(self):
        self.tasks = qstore.Tasks(self.base, ordered_queues=["orders"], **self.tasks_options)
        return self.tasks.stores

    def create_database(self):
        if self.database == "sqlite":
            return make_url(f"sqlite:///{self.folder}/shop.sqlite")
        server = mysql if self.database == "mysql" else postgres
        url = server.empty_database()
        self.cleanup.callback(server.drop, url)
        return url

    def create_tables(self):
        self.base.metadata.create_all(self.owner)

    def create_engine(self) -> Any:
        options = self.engine_options
        if self.database == "mysql":
            url = mysql.with_driver(self.url, self.driver or "pymysql")
            options = {"isolation_level": "READ COMMITTED", **options}
        else:
            url = self.url.set(drivername=f"{self.database}+{self.driver}") if self.driver else self.url
        return (create_async_engine if self.is_async else create_engine)(url, **options)

    def create_sessions(self) -> Any:
        return (async_sessionmaker if self.is_async else sessionmaker)(self.engine, **self.session_options)

    def worker_sessions(self):
        return self.sessions

    @contextmanager
    def session(self):
        """Give the session of a request. What it has not committed is rolled back."""
        with entered(self.sessions()) as session:
            yield session

    def begin(self, session):
        """Prepare the session of a task for its next statement."""

    def keep_settings(self, session):
        """Let the settings that `work` chooses also hold after the commits of a task that has not chosen `atomic`."""

    def commit(self, session):
        done(session.commit())

    def add(self, session, text):
        """Write a row, in a request or a task."""
        session.add(self.Note(text=text))

    def work(self, session, text):
        """Do the work of a task or a step: one row, and one effect outside the database."""
        self.begin(session)
        self.add(session, text)
        self.effects.append(text)

    def send_with_sessionmaker(self, task, what):
        done(task.send(self.sessions, what))

    def command_url(self):
        """Return the URL that the application passes to commands."""
        return self.engine.url

    def verify(self):
        """Check after the tour that the set-up is what its title says."""

    # What the tour uses

    @contextmanager
    def request(self):
        with self.session() as session:
            yield session
            self.commit(session)

    def task(self, **options):
        """Register a function, or in an async application its async twin."""
        return lambda function: self.tasks.task(**options)(_async_twin(function) if self.is_async else function)

    def step(self, name, function, *arguments, **options):
        if self.is_async and options.get("undo") not in (None, steps.cancel_calls):
            options["undo"] = _async_twin(options["undo"])
        runner = steps.options(**options) if options else steps
        if self.is_async:
            return done(runner.run_async(name, _async_twin(function), *arguments))
        return runner.run(name, function, *arguments)

    def sleep_step(self, name, seconds):
        done((steps.sleep_async if self.is_async else steps.sleep)(name, seconds))

    def wait_step(self, name, signal):
        return done((steps.wait_async if self.is_async else steps.wait)(name, signal, 3600))

    def wait_for_step(self, name, calls):
        done((steps.wait_for_async if self.is_async else steps.wait_for)(name, calls))

    def worker(self, queue="default", **options):
        settings = {"on_event": self.events.append, "around": self.around, "handle_signals": False}
        return self.tasks.worker(self.worker_sessions(), **{"queues": [queue], **settings, **options})

    def drain(self, queue="default", **options):
        """Run the calls that are due. Returns how many have ended.

        Unless the options say otherwise, they run one at a time: conflicts between tasks may repeat their effects.
        """
        return done(self.worker(queue, **options).drain())

    @contextmanager
    def running(self, **options):
        """Run a worker in the background."""
        worker = self.worker(**options)
        with ThreadPoolExecutor(1) as threads:
            run = asyncio.ensure_future(worker.run()) if self.is_async else threads.submit(worker.run)
            try:
                yield
            finally:
                done(worker.stop())
                done(run) if self.is_async else run.result()

    def wait_until(self, condition):
        deadline = time.monotonic() + 60
        while not condition():
            assert time.monotonic() < deadline, "the condition was not met within a minute"
            done((asyncio.sleep if self.is_async else time.sleep)(0.05))

    def status(self, call):
        return done(self.tasks.status(self.engine, call))

    def find(self, **conditions):
        return done(self.tasks.find(self.engine, **conditions))

    def rows(self):
        with self.owner.connect() as connection:
            return list(connection.scalars(select(self.Note.text).order_by(self.Note.id)))

    def expect(self, *work, rows=(), effects=()):
        """Check that exactly this has happened since the last check. Each `work` is a row and an effect."""
        self._expected_rows.update([*work, *rows])
        self._expected_effects.update([*work, *effects])
        for kind, expected, found in (
            ("rows", self._expected_rows, Counter(self.rows())),
            ("effects", self._expected_effects, Counter(self.effects)),
        ):
            assert found == expected, f"{kind}: missing {dict(expected - found)}, too many {dict(found - expected)}"

    def tables_in(self, schema):
        return sqlalchemy.inspect(self.owner).get_table_names(schema)

    def execute(self, *statements):
        """Run statements as the owner of the database."""
        with self.owner.begin() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    def ask(self, query):
        """Return the answer to a query on the application's engine."""
        with entered(self.engine.connect()) as connection:
            return done(connection.exec_driver_sql(query)).scalar()


def _async_twin(function):
    @wraps(function)
    async def twin(*args, **kwargs):
        return await greenlet_spawn(function, *args, **kwargs)

    signature = inspect.signature(function)
    parameters = [
        each.replace(annotation=AsyncSession) if each.annotation is Session else each
        for each in signature.parameters.values()
    ]
    del twin.__wrapped__
    twin.__annotations__ = {k: AsyncSession if v is Session else v for k, v in function.__annotations__.items()}
    vars(twin)["__signature__"] = signature.replace(parameters=parameters)
    return twin
