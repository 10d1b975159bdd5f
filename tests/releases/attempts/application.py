"""The application in which the scenarios run. A task is written once, as a coroutine, for sync and async workers."""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

from sqlalchemy import Engine, MetaData, create_engine, delete, insert, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from qstore import steps
from tests.releases.attempts.observers import Middleware, Statements, Trace, last_seen

HOUR = 3600

ASYNC_DRIVERS = {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+asyncpg"}

Body = Callable[..., Coroutine[Any, Any, Any]]
AnySession = Session | AsyncSession


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "app_notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


async def resolved(result: Any) -> Any:
    """Return the result of a sync or async call."""
    return await result if inspect.isawaitable(result) else result


def finish(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never waits for an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a sync task has waited for an event loop")


class Application:
    """Without hooks, it has no middleware, `around`, `on_event` or session listener. The worker then skips stages."""

    def __init__(
        self, engine: Engine, trace: Trace, runner: asyncio.Runner, *, is_async: bool, has_hooks: bool
    ) -> None:
        self.engine = engine
        """For sends and checks. The worker has another engine, which is observed."""
        self.trace = trace
        self.is_async = is_async
        self._runner = runner
        metadata = MetaData()
        self.tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["ordered"])
        metadata.create_all(engine)
        Base.metadata.create_all(engine)
        self.queue = self.tasks.stores.localqueue(engine, name="default")
        self._observed: Any
        self._sessions: Any
        if is_async:
            self._observed = create_async_engine(engine.url.set(drivername=ASYNC_DRIVERS[engine.name]))
            statements = Statements(trace, self._observed.sync_engine)
            sync_sessions = sessionmaker()
            self._sessions = async_sessionmaker(self._observed, sync_session_class=sync_sessions)
        else:
            self._observed = create_engine(engine.url)
            statements = Statements(trace, self._observed)
            self._sessions = sync_sessions = sessionmaker(self._observed)
        self._options: dict[str, Any] = {"visibility": HOUR, "retry_delay": HOUR, "grace": HOUR, "worker_id": "worker"}
        if has_hooks:
            statements.listen_to(sync_sessions)
            self.tasks.add_middleware(Middleware(trace, "first"))
            self.tasks.add_middleware(Middleware(trace, "second"))
            self._options["lifespan"] = lambda: trace.surround("lifespan")
            self._options["around"] = lambda _: trace.surround("around")
            self._options["on_event"] = self._on_event

    def observe(self, scenario: Callable[[Application], None]) -> list[str]:
        """Run a scenario, and return its trace. The trace ends with the calls and the rows that it has left."""
        self.name = scenario.__name__
        self._refs: list[str] = []
        self.trace.lines = []
        self.trace.actions = {}
        scenario(self)
        assert not self.trace.actions, f"{self.name}: not reached: {list(self.trace.actions)}"
        for ref in self._refs:
            status = self.tasks.status(self.engine, ref)
            assert status
            self.trace.add(f"call: {status.state}, {status.attempts} attempts, {status.error}, {status.waits_for}")
            if status.state == "queued":
                self.tasks.cancel(self.engine, ref)
        with self.engine.begin() as connection:
            self.trace.add(f"rows: {connection.scalars(select(Note.text).order_by(Note.id)).all()}")
            connection.execute(delete(Note))
        return self.trace.lines

    def close(self) -> None:
        self._run(self._observed.dispose())

    def task(self, *, is_sync: bool = False, **options: Any) -> Callable[[Body], Any]:
        """Register a coroutine as a task. It gets the session if it has a parameter."""

        def register(body: Body) -> Any:
            async def run(*arguments: object) -> Any:
                self.trace.add(f"task: {body.__name__}")
                last_seen.set("task")
                return await body(*arguments)

            def sync_with_session(session: Session, number: int) -> Any:
                return finish(run(session))

            def sync_without_session(number: int) -> Any:
                return finish(run())

            async def async_with_session(session: AsyncSession, number: int) -> Any:
                return await run(session)

            async def async_without_session(number: int) -> Any:
                return await run()

            takes_session = bool(inspect.signature(body).parameters)
            function: Any = sync_with_session if takes_session else sync_without_session
            if self.is_async and not is_sync:
                function = async_with_session if takes_session else async_without_session
            return self.tasks.task(function, name=f"{self.name}.{body.__name__}", **options)

        return register

    def send(self, task: Any, **options: Any) -> qstore.Sent:
        sent: qstore.Sent = task.options(**options).send(self.engine, number=len(self._refs))
        self._refs.append(sent.ref)
        return sent

    def send_unknown(self) -> None:
        id = self.queue.send({"kind": "unknown", "data": {}})
        self._refs.append(f"default:{id}")

    def new_worker(self, queue: str = "default", **options: Any) -> Any:
        return self.tasks.worker(self._sessions, queues=[queue], handle_signals=False, **self._options | options)

    def work(self, *, until_stopped: bool = False, **options: Any) -> None:
        """Let a new worker drain a queue, or run until `stop`."""
        self._worker = self.new_worker(**options)
        self._interrupted: tuple[int, Any] | None = None
        self._run(self._worker.run() if until_stopped else self._worker.drain())
        if self._interrupted is not None:
            self._end_interrupted(*self._interrupted)

    def work_again(self, call: qstore.Sent) -> None:
        """End the delay of a call, and drain its queue."""
        self.queue.make_due([call.id])
        self.work()

    def stop(self) -> None:
        self._worker.stop()

    def fail_at(self, beginning: str) -> None:
        """Let the observer raise an error that next adds a line with this beginning."""

        def fail() -> None:
            raise OSError(f"at {beginning}")

        self.trace.actions[beginning] = fail

    async def write(self, session: AnySession, text: str) -> None:
        """Insert one row now, and one with the next flush."""
        await resolved(session.execute(insert(Note).values(text=text)))
        session.add(Note(text=f"{text}, flushed"))

    async def step(self, name: str, body: Body, *arguments: object, **options: Any) -> None:
        async def run() -> None:
            self.trace.add(f"step: {name}")
            await body(*arguments)

        if self.is_async:
            await steps.options(**options).run_async(name, run)
        else:
            steps.options(**options).run(name, lambda: finish(run()))

    async def pause(self, function: str, *arguments: object) -> Any:
        """Call `steps.sleep`, `wait` or `wait_for`, or its async twin."""
        return await resolved(getattr(steps, f"{function}_async" if self.is_async else function)(*arguments))

    async def cancel_running(self) -> None:
        """In a task, cancel its call on another connection. The worker does not poll for that until the clock moves."""
        message = qstore.current_message()
        assert message
        message.report_progress(1)  # the worker writes this after a poll, so then no poll is under way
        await self._wait_until(lambda: getattr(self.tasks.status(self.engine, message.ref), "progress", None))
        if self.is_async:
            await asyncio.to_thread(self.tasks.cancel, self.engine, message.ref)
        else:
            self.tasks.cancel(self.engine, message.ref)

    async def be_interrupted(self, cause: Callable[[], object]) -> None:
        """In a task, make the worker take the message away. An async task is cancelled here, and a sync one goes on."""
        start = len(self.trace.lines)
        self._interrupted = start, asyncio.current_task() if self.is_async else threading.current_thread()
        cause()
        await self._wait_until(lambda: any("'outcome'" in line for line in self.trace.lines[start:]))

    async def _wait_until(self, condition: Callable[[], object]) -> None:
        sleep = asyncio.sleep if self.is_async else time.sleep
        while not condition():
            await resolved(sleep(0.02))

    def _end_interrupted(self, start: int, handler: Any) -> None:
        """Wait for the task. The worker has reported the outcome beside it, so put the task's lines first."""
        if self.is_async:
            self._run(asyncio.wait([handler]))
        else:
            handler.join()
        lines = self.trace.lines
        lines[start:] = sorted(lines[start:], key=lambda line: line.startswith(("on_", "log:", "lifespan:")))

    def _run(self, result: Any) -> None:
        if self.is_async:
            self._runner.run(result)

    def _on_event(self, event: qstore.WorkerEvent) -> None:
        """Record the event, and the state that other connections see by now."""
        id = event.message.seq if isinstance(event.message, qstore.Lease) else event.message.id
        status = self.tasks.status(self.engine, f"{event.queue}:{id}")
        hours = event.retry_delay and round(event.retry_delay / HOUR)
        if hours and "under the limit" in str(event.error):  # since 0.12.0, it is parked for a random part of a day
            hours = 1
        details = f"{event.error!r}, attempt {event.message.attempt}, retry in {hours} h, {status and status.state}"
        self.trace.add(f"on_event: {event.name} {details}")
        last_seen.set("on_event")
