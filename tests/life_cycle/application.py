"""An application whose tasks are made from definitions. A task reports each of its runs, and does what it is told."""

import asyncio
import inspect
import math
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, NamedTuple

from sqlalchemy import MetaData, func, insert, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, declarative_base

import qstore
from qstore import steps
from qstore.calls.polling import Polls
from qstore.calls.schedules.keys import first_due_keys
from qstore.tasks.schedules.at_run_time import DueTicks
from tests.life_cycle.database import EFFECTS, ORDERED, QUEUES, REQUESTS, Database, effects_topic
from tests.life_cycle.workflow import AFTER_COMMIT, EARLY_COMMIT, Definition, Plan, Step, complete, perform

TICK = 60
"""Seconds between the ticks of a schedule."""


@dataclass
class Started:
    """A run has begun, and waits for its plan."""

    ref: str
    arguments: dict[str, Any]
    attempt: int
    is_last: bool
    plan: Future[Plan] = field(default_factory=Future)


class Ended(NamedTuple):
    """The function of a task has ended. By step: its value or error, and the ref of the child that it has sent.

    For each commit, `seen` has the number of its rows that another connection has found just afterwards.
    """

    seen: dict[str, Any]
    children: dict[str, str]


class Release:
    """One version of the application's code. Its tasks put `Started` and `Ended` into `reports`."""

    def __init__(
        self,
        name: str,
        database: Database,
        definitions: Sequence[Definition],
        reports: SimpleQueue[Any],
        queues: Sequence[str] = QUEUES,
        *,
        is_strict: bool = False,
    ) -> None:
        self.name, self.database, self.reports, self.queues = name, database, reports, queues
        unordered = [each for each in queues if each != ORDERED]
        self.tasks = qstore.Tasks(MetaData(), queues=unordered, ordered_queues=[ORDERED], clock=database.tasks_clock)
        requests = REQUESTS.to_metadata(MetaData())  # the watches of other releases would refuse its INSERT
        self._request: Any = type("Request", (declarative_base(),), {"__table__": requests})
        self._options: dict[int, Any] = {}
        for definition in definitions:
            task = self.tasks.task(
                self._function(definition), name=definition.name, strict_replay=is_strict, **definition.options
            )
            where = requests.c.task == task.name
            self.tasks.on(
                self._request, created=True, where=where, options=lambda number, owner: self._options[number]
            )(task)

    def __repr__(self) -> str:
        return f"{self.name}: the tasks {list(self.tasks)}, and the queues {self.queues}"

    def add_watched_row(self, session: Session, task: str, arguments: dict[str, Any], options: dict[str, Any]) -> None:
        """Let the session's commit send a call through `tasks.on`."""
        self._options[arguments["number"]] = options
        session.add(self._request(task=task, **arguments))
        session.flush()

    def send_due_ticks(self) -> None:
        """Do what a running worker does for the schedules that were made at run time."""
        engine, ticks = self.database.engine, DueTicks(self.tasks, dict.fromkeys(self.queues, lambda: None))
        stores = self.tasks.call_stores(engine)
        names = [name for task in self.tasks.registered.values() for name in (task.name, *task.former_names)]
        found = Polls(stores).poll(first_due_keys(stores.sql, self.tasks.stores.naming, names))
        ticks.note(found.keys, found.now)
        while ticks.send(engine) < math.inf:
            pass

    def _function(self, definition: Definition) -> Any:
        def plain(number: int = 0, owner: str = "ada") -> int:
            return complete(self._run(definition, None, number, owner, is_async=False))

        def with_session(session: Session, number: int = 0, owner: str = "ada") -> int:
            return complete(self._run(definition, session, number, owner, is_async=False))

        async def plain_async(number: int = 0, owner: str = "ada") -> int:
            return await self._run(definition, None, number, owner, is_async=True)

        async def with_async_session(session: AsyncSession, number: int = 0, owner: str = "ada") -> int:
            return await self._run(definition, session, number, owner, is_async=True)

        if definition.has_session:
            return with_async_session if self.database.is_async else with_session
        needs_async = definition.steps or definition.options["queue"] == ORDERED  # the others run in a thread
        return plain_async if self.database.is_async and needs_async else plain

    async def _run(self, definition: Definition, session: Any, number: int, owner: str, *, is_async: bool) -> int:
        message = qstore.current_message()
        assert message is not None
        if definition.commits_early:
            await self._write(session, message.ref, EARLY_COMMIT)
            await _result(session.commit())
        started = Started(message.ref, {"number": number, "owner": owner}, message.attempt, message.is_last_attempt)
        self.reports.put(started)
        plan = await _ignoring_cancellation(started.plan) if is_async else started.plan.result()
        seen: dict[str, Any] = {}
        children: dict[str, str] = {}

        async def work(name: str) -> int | list[int | str]:
            if name == plan.cancelled_in:
                assert self.tasks.cancel(self.database.engine, message.ref)
            if session is not None:
                await self._write(session, message.ref, name)
            plan.fail_at(name)
            if name in plan.children:
                child = await _result(self.tasks[plan.children[name].name].send(session, number=plan.token))
                children[name] = child.ref
                if plan.returns_children:
                    return [plan.token, child.ref]
            return plan.token

        async def take(step: Step) -> Any:
            async def undo(result: Any) -> None:
                assert _token_in(result) == seen[step.name]
                await work(f"undo:{step.name}")

            options: dict[str, Any] = {"max_attempts": step.max_attempts} if step.max_attempts else {}
            if step.has_undo:
                options["undo"] = undo if is_async else lambda result: complete(undo(result))
            runner = steps.options(**options) if options else steps
            function = getattr(runner, f"{step.kind}_async" if is_async else step.kind)
            if step.kind == "wait_for":
                return await _result(function(step.name, plan.lists[step.name], despite_dead=step.despite_dead))
            run = (work, step.name) if is_async else (lambda: complete(work(step.name)),)
            arguments = {"run": run, "sleep": (step.seconds,), "wait": (step.signal, step.seconds)}[step.kind]
            return _token_in(await _result(function(step.name, *arguments)))

        try:
            await perform(definition, plan, take, seen)
            for name in plan.commits:
                await work(name)
                await _result(session.commit())
                seen[name] = self._visible_rows(message.ref, name)
                plan.fail_at(f"after {name}")
            if not plan.ends_with_commit:
                if definition.commits:
                    await _result(self.tasks.localkv(session).increment(AFTER_COMMIT))
                await work("end")
            if plan.cancels:
                await _result(self.tasks.cancel_all(session, arguments={"owner": plan.cancels}))
            return plan.token
        finally:
            self.reports.put(Ended(seen, children))

    async def _write(self, session: Any, ref: str, name: str) -> None:
        await _result(session.execute(insert(EFFECTS).values(ref=ref, name=name)))
        await _result(effects_topic(self.tasks, session).publish((ref, name)))

    def _visible_rows(self, ref: str, name: str) -> int | None:
        with self.database.engine.connect() as connection:
            return connection.scalar(select(func.count()).where(EFFECTS.c.ref == ref, EFFECTS.c.name == name))


async def _ignoring_cancellation(plan: Future[Plan]) -> Plan:
    """A worker notices a cancellation by the real time, which must not decide when the task ends."""
    while not plan.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([asyncio.wrap_future(plan)])
    return plan.result()


def _token_in(result: Any) -> Any:
    return result[0] if isinstance(result, list) else result


async def _result(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value
