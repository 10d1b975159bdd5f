"""An application whose calls stay in a state until the test lets them go on. It uses only public names."""

import asyncio
import inspect
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Column, Integer, MetaData, String, Table, create_engine, insert, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import declarative_base, sessionmaker

import qstore
from qstore import steps
from tests.support.databases import async_url, for_worker

QUEUES = ("plain", "ordered")
TEXT = String(100)
LEASE = 12
PATIENCE = 60
THREADS = 24
"""For each queue. A touched call keeps its thread while it commits, so there are more threads than such calls."""


def until(what, missing):
    """Wait until `missing()` returns nothing."""
    asked_at = time.monotonic()
    deadline = asked_at + PATIENCE
    while found := missing():
        assert time.monotonic() < deadline, f"expected that {what}, but found {found}"
        time.sleep(0.1 + min(2 * (time.monotonic() - asked_at), 5))  # slow checks must leave the GIL to the worker
        asked_at = time.monotonic()


@dataclass
class Call:
    name: str
    state: str
    queue: str
    task: qstore.Task
    arguments: dict
    ref: str

    @property
    def id(self):
        return int(self.ref.partition(":")[2])


class Application:
    def __init__(self, engine, scripts, *, is_async):
        self.engine, self.scripts, self.is_async = engine, scripts, is_async
        self.has_written, self.has_ended = threading.Event(), threading.Event()
        self.runs, self.ticks = Counter(), Counter()
        metadata = MetaData()
        self.effects = Table(
            "effects", metadata, Column("id", Integer, primary_key=True), Column("name", TEXT), Column("version", TEXT)
        )
        columns = {name: Column(TEXT, primary_key=True) for name in ("task", "name", "state", "key", "version")}
        self.Request: Any = type(
            "Request", (declarative_base(metadata=metadata),), {"__tablename__": "requests", **columns}
        )
        """A new row sends the task that it names."""
        self.tasks = qstore.Tasks(metadata, queues=["plain"], ordered_queues=["ordered"])
        for queue in QUEUES:
            self._define_tasks(queue)
        metadata.create_all(engine)

    def _define_tasks(self, queue):
        async def with_session_async(session, name: str, state: str, key: str, version: str):
            await self._run(session, name, state, version)

        async def without_session_async(name: str, state: str, key: str, version: str):
            await self._run(None, name, state, version)

        def with_session(session, name: str, state: str, key: str, version: str):
            with suppress(StopIteration):  # with a sync worker, a script never suspends
                self._run(session, name, state, version).send(None)

        def without_session(name: str, state: str, key: str, version: str):
            with_session(None, name, state, key, version)

        def tick():
            self.ticks[queue] += 1

        usual, bare = (with_session_async, without_session_async) if self.is_async else (with_session, without_session)
        common = {"queue": queue, "retry_delay": 0} | ({"group": "name"} if queue == "ordered" else {})
        function: Any
        options: Any
        for kind, function, options in [
            ("atomic", usual, {}),
            ("bare", bare, {}),
            ("workflow", usual, {"atomic": False}),
            ("limited", usual, {"limit": qstore.Limit(at_once=1, by="key")}),
            ("grouped", usual, {"group": "key"} if queue == "ordered" else {}),
            ("paused", usual, {}),
            ("hasty", bare, {"timeout": 0.5, "max_attempts": 1}),
        ]:
            task = self.tasks.task(function, name=f"{queue}_{kind}", **common | options)
            self.tasks.on(self.Request, created=True, where=self.Request.task == task.name)(task)
        self.tasks.task(tick, name=f"{queue}_tick", queue=queue, every=1)

    async def _run(self, session, name, state, version):
        run = Run(self, session, name, version)
        if version == "old":
            self.runs[name] += 1
            await self.scripts[state](run)
        if session is not None and not run.has_effect:
            await run.take_effect()

    def send(self, queue, kind, state, name, *, key="", **options):
        """Send a call that follows the script of `state`. `key` is that of its limit, or its group."""
        task, name = self.tasks[f"{queue}_{kind}"], f"{queue} {name}"
        arguments = {"name": name, "state": state, "key": key, "version": "old"}
        sent = task.options(**options or {"unique": name}).send(self.engine, **arguments)
        return Call(name, state, queue, task, arguments, sent.ref)

    def repository(self, session, queue):
        stores = self.tasks.stores
        return (stores.transport if queue == "ordered" else stores.localqueue)(session, name=queue)

    def status(self, call):
        return self.tasks.status(self.engine, call.ref)

    def states(self):
        return {each.ref: each.state for each in self.tasks.find(self.engine, limit=1000)}

    def committed_effects(self):
        with self.engine.connect() as connection:
            return Counter(map(tuple, connection.execute(select(self.effects.c.name, self.effects.c.version))))

    @contextmanager
    def working(self):
        """Run a worker in the background."""
        engine: Any
        if self.is_async:
            engine = create_async_engine(async_url(self.engine.url), pool_size=THREADS, max_overflow=-1)
        else:
            engine = create_engine(self.engine.url, max_overflow=-1)
        sessions: Any = (async_sessionmaker if self.is_async else sessionmaker)(for_worker(engine))
        worker: Any = self.tasks.worker(sessions, concurrency=THREADS, visibility=LEASE, handle_signals=False)

        async def run_async():
            await worker.run()
            await engine.dispose()

        def run():
            worker.run()
            engine.dispose()

        thread = threading.Thread(target=(lambda: asyncio.run(run_async())) if self.is_async else run, daemon=True)
        thread.start()
        try:
            yield worker
        finally:
            worker.stop()
            thread.join(PATIENCE)
        assert not thread.is_alive(), "the worker does not stop"


@dataclass
class Run:
    """What a script can do, in a sync and in an async task."""

    app: Application
    session: Any
    name: str
    version: str
    has_effect: bool = False

    @property
    def number(self):
        return self.app.runs[self.name]

    async def wait(self, event):
        if not self.app.is_async:
            event.wait()
        while not event.is_set():  # noqa: ASYNC110 (another thread sets it)
            await asyncio.sleep(0.1)

    async def step(self, function, *args, **kwargs):
        await _result(getattr(steps, f"{function}_async" if self.app.is_async else function)(*args, **kwargs))

    async def step_with(self, name, function, **options):
        step = steps.options(**options)
        await _result((step.run_async if self.app.is_async else step.run)(name, function))

    async def book(self):
        """Take a step whose undo has the effect `undone`."""

        def undo(_):
            qstore.current_session().execute(undone)

        async def undo_async(_):
            await qstore.current_session().execute(undone)

        undone = insert(self.app.effects).values(name=self.name, version="undone")
        await self.step_with("book", lambda: None, undo=undo_async if self.app.is_async else undo)

    async def take_effect(self):
        await _result(self._insert())

    async def commit_effect(self):
        await self.take_effect()
        await _result(self.session.commit())
        self.has_effect = True

    async def take_effect_in_step(self):
        def effect():
            self._insert()

        await self.step("run", "effect", self.take_effect if self.app.is_async else effect)
        self.has_effect = True

    def _insert(self):
        return self.session.execute(insert(self.app.effects).values(name=self.name, version=self.version))


async def _result(value):
    return await value if inspect.isawaitable(value) else value
