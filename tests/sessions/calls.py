"""Runs programs as tasks, in a worker or in `tasks.drain`."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from inspect import iscoroutinefunction
from typing import Any, override
from weakref import WeakValueDictionary

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import qstore
from tests.sessions.application import tasks
from tests.sessions.databases import Database
from tests.sessions.effects import NOTHING, effects_of
from tests.sessions.runs import Run, prepare
from tests.sessions.setups import Setup
from tests.sessions.steps import Program


class TaskRun(Run):
    call: Any = None
    starts = 0
    state = "unknown"
    reason = ""
    """The error of the call, or what `tasks.drain` has raised."""
    final = NOTHING
    is_retried = False
    has_committed_the_test = False

    def start(self) -> None:
        """Count an attempt. Only the first one performs the program."""
        self.starts += 1
        if self.starts > 1:
            self.is_retried = True
            raise qstore.Reject("retried")

    def note_status(self, status: Any) -> None:
        if status is not None:
            self.state = status.state
            if status.error and not (self.is_retried and self.reason):  # the first attempt's error says more
                self.reason = status.error

    def note_error(self, error: Exception) -> None:
        self.reason = repr(error)


class UnobservedRun(TaskRun):
    @override
    def note_commit(self) -> None:
        """Only what is stored in the end can be compared."""


_runs = WeakValueDictionary[int, TaskRun]()


@contextmanager
def _attempt(number: int) -> Iterator[TaskRun]:
    run = _runs[number]
    run.start()
    try:
        yield run
    except Exception as error:
        run.note_error(error)
        raise


def with_session(session: Session, number: int) -> None:
    with _attempt(number) as run:
        run.perform(lambda: session)


def with_registry(number: int) -> None:
    with _attempt(number) as run:
        run.perform(run.registry)


async def with_async_session(session: AsyncSession, number: int) -> None:
    with _attempt(number) as run:
        await run.perform_async(lambda: session)


async def with_async_registry(number: int) -> None:
    with _attempt(number) as run:
        await run.perform_async(run.registry)


def _function_for(setup: Setup) -> Any:
    if setup.is_async:
        return with_async_registry if setup.is_scoped else with_async_session
    return with_registry if setup.is_scoped else with_session


def _define(function: Any, is_atomic: bool) -> Any:
    queue = "aio" if iscoroutinefunction(function) else "default"
    options: dict[str, Any] = {"atomic": True} if is_atomic else {}
    name = f"{function.__name__}_atomic" if is_atomic else function.__name__
    return tasks.task(name=name, queue=queue, max_attempts=2, retry_delay=0, **options)(function)


_TASKS = {
    (function, is_atomic): _define(function, is_atomic)
    for function in (with_session, with_registry, with_async_session, with_async_registry)
    for is_atomic in (False, True)
}


class Calls:
    """The calls of one task, which performs the program of a run."""

    def __init__(self, database: Database, setup: Setup, programs: Sequence[Program]) -> None:
        self._database = database
        self._setup = setup
        new_run = TaskRun if setup.shows_commits(database) else UnobservedRun
        self.runs = [new_run(database, program) for program in programs]
        self._by_message: dict[int, TaskRun] = {}
        self._task = _TASKS[_function_for(setup), setup.is_atomic]
        _runs.update({run.number: run for run in self.runs})

    def complete(self) -> None:
        prepare(self._database, self.runs)
        if self._setup.is_async:
            asyncio.run(self._complete_async())
            return
        with self._database.engine(has_begin_listener=self._setup.has_begin_listener) as engine:
            if self._setup.in_drain:
                self._drain_each(engine)
            else:
                sessions = sessionmaker(engine)
                self._worker(scoped_session(sessions) if self._setup.is_scoped else sessions).drain()
                self._note_outcomes()

    async def _complete_async(self) -> None:
        async with self._database.async_engine() as engine:
            sessions = async_sessionmaker(engine)
            if self._setup.in_drain:
                await self._drain_each_async(sessions)
            else:
                scoped = async_scoped_session(sessions, asyncio.current_task)
                await self._worker(scoped if self._setup.is_scoped else sessions).drain()
                self._note_outcomes()

    def _around(self) -> Any:
        around = self._setup.around
        if around is None:
            return None
        return lambda message: around(self._by_message[message.id].number)

    def _send(self, session: Session, run: TaskRun) -> None:
        run.call = self._task.send(session, run.number)
        self._by_message[run.call.id] = run

    def _worker(self, sessions: Any) -> Any:
        """Send all calls, and return a worker for them."""
        with Session(self._database.plain_engine) as session, session.begin():
            for run in self.runs:
                run.registry = sessions
                self._send(session, run)
        queue = "aio" if self._setup.is_async else "default"
        return tasks.worker(sessions, queues=[queue], concurrency=1, around=self._around())

    def _note_outcomes(self) -> None:
        for run in self.runs:
            run.note_status(tasks.status(self._database.observer, run.call))
            run.final = run.stored()
        if any(run.state not in {"succeeded", "dead"} for run in self.runs):  # the next batch must not meet them
            tasks.cancel_all(self._database.plain_engine, task=self._task)

    def _drain_each(self, engine: Engine) -> None:
        for run in self.runs:
            with Session(engine) as session:
                self._send(session, run)
                try:
                    tasks.drain(session, around=self._around())
                except Exception as error:  # noqa: BLE001  the verdict compares it
                    run.note_error(error)
                self._note_drained(session, run)
            self._check_rollback(run)

    async def _drain_each_async(self, sessions: async_sessionmaker) -> None:
        for run in self.runs:
            async with sessions() as session:
                await session.run_sync(self._send, run)
                try:
                    await tasks.drain(session, around=self._around())
                except Exception as error:  # noqa: BLE001  the verdict compares it
                    run.note_error(error)
                await session.run_sync(self._note_drained, run)
            self._check_rollback(run)

    def _note_drained(self, session: Session, run: TaskRun) -> None:
        try:
            run.note_status(tasks.status(session, run.call))
            run.final = effects_of(session.connection(), run.number, run.program)
        except Exception as error:  # noqa: BLE001  as a difference, it gets shrunk
            run.state = "unreadable in the test's session"
            run.note_error(error)
        run.is_retried = run.state == "queued"

    def _check_rollback(self, run: TaskRun) -> None:
        """The test has rolled back, so its call must be gone. If it is there, the next drain must not run it."""
        if tasks.status(self._database.observer, run.call) is not None:
            run.has_committed_the_test = True
            tasks.cancel_all(self._database.plain_engine, task=self._task)


def as_tasks(database: Database, setup: Setup, programs: Sequence[Program]) -> list[TaskRun]:
    calls = Calls(database, setup, programs)
    calls.complete()
    return calls.runs
