"""An application whose tasks are made from definitions. A task reports each of its runs, and does what it is told."""

import asyncio
import inspect
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, Literal, NamedTuple

from sqlalchemy import MetaData, insert
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

import qstore
from qstore import steps
from tests.life_cycle.database import EFFECTS, ORDERED, QUEUES, Database

TICK = 60
"""Seconds between the ticks of a schedule."""

RETRY_DELAY = 30
"""The delay of `Retry`."""

ERRORS: dict[str, Callable[[], Exception]] = {
    "error": OSError,
    "other error": ValueError,
    "reject": qstore.Reject,
    "retry": lambda: qstore.Retry(RETRY_DELAY),
    "postpone": lambda: qstore.Retry(RETRY_DELAY, count=False),
}


class Step(NamedTuple):
    """`seconds`: the length of a sleep, or the timeout of a wait. `catches`: whether the task catches `NoSignal`."""

    name: str
    kind: Literal["run", "sleep", "wait"]
    seconds: int = 0
    signal: str = ""
    catches: bool = False


@dataclass
class Definition:
    """A task. Its parameters are `number`, which tells sends apart, and `owner`, for groups, limits and filters."""

    name: str
    options: dict[str, Any]
    """Those of `tasks.task`."""
    has_session: bool = False
    steps: Sequence[Step] = ()


class Plan(NamedTuple):
    """What one run does. `token`: the result of its steps, and its return value.

    `error`: a key of `ERRORS`. It is raised in the step `fails_in` if that runs, and otherwise after the last step.
    `cancels`: an owner whose calls the task cancels at its end.
    """

    token: int
    error: str | None = None
    fails_in: str | None = None
    cancels: str | None = None


@dataclass
class Started:
    """A run has begun, and waits for its plan."""

    ref: str
    arguments: dict[str, Any]
    attempt: int
    plan: Future[Plan] = field(default_factory=Future)


class Ended(NamedTuple):
    """The function of a task has ended. `passed`: the value of each step that it has passed, by name."""

    passed: dict[str, Any]


class Release:
    """One version of the application's code. Its tasks put `Started` and `Ended` into `reports`."""

    def __init__(
        self,
        name: str,
        database: Database,
        definitions: Sequence[Definition],
        reports: SimpleQueue[Any],
        queues: Sequence[str] = QUEUES,
    ) -> None:
        self.name, self.database, self.reports, self.queues = name, database, reports, queues
        unordered = [each for each in queues if each != ORDERED]
        self.tasks = qstore.Tasks(MetaData(), queues=unordered, ordered_queues=[ORDERED], clock=database.tasks_clock)
        for definition in definitions:
            self.tasks.task(self._function(definition), name=definition.name, **definition.options)

    def __repr__(self) -> str:
        return f"{self.name}: the tasks {list(self.tasks)}, and the queues {self.queues}"

    def _function(self, definition: Definition) -> Any:
        def plain(number: int = 0, owner: str = "ada") -> int:
            return self._run(definition, None, number, owner, is_async=False)

        def with_session(session: Session, number: int = 0, owner: str = "ada") -> int:
            return self._run(definition, session, number, owner, is_async=False)

        async def plain_async(number: int = 0, owner: str = "ada") -> int:
            return await greenlet_spawn(self._run, definition, None, number, owner, is_async=True)

        async def with_async_session(session: AsyncSession, number: int = 0, owner: str = "ada") -> int:
            return await greenlet_spawn(self._run, definition, session, number, owner, is_async=True)

        if definition.has_session:
            return with_async_session if self.database.is_async else with_session
        needs_async = definition.steps or definition.options["queue"] == ORDERED  # the others run in a thread
        return plain_async if self.database.is_async and needs_async else plain

    def _run(self, definition: Definition, session: Any, number: int, owner: str, *, is_async: bool) -> int:
        message = qstore.current_message()
        assert message is not None
        self.reports.put(started := Started(message.ref, {"number": number, "owner": owner}, message.attempt))
        plan = await_only(_ignoring_cancellation(started.plan)) if is_async else started.plan.result()
        passed: dict[str, Any] = {}

        def work(name: str) -> int:
            if session is not None:
                _result(session.execute(insert(EFFECTS).values(ref=message.ref, name=name)))
            if plan.error and name in (plan.fails_in, "end"):
                raise ERRORS[plan.error]()  # noqa: RSE102  it can be a function
            return plan.token

        try:
            for step in definition.steps:
                passed[step.name] = _take(step, work, is_async=is_async)
            work("end")
            if plan.cancels:
                _result(self.tasks.cancel_all(session, arguments={"owner": plan.cancels}))
            return plan.token
        finally:
            self.reports.put(Ended(passed))


def _take(step: Step, work: Any, *, is_async: bool) -> Any:
    function = getattr(steps, f"{step.kind}_async" if is_async else step.kind)
    arguments = {"run": (work, step.name), "sleep": (step.seconds,), "wait": (step.signal, step.seconds)}[step.kind]
    try:
        return _result(function(step.name, *arguments))
    except steps.NoSignal:
        if not step.catches:
            raise
        return None


async def _ignoring_cancellation(plan: Future[Plan]) -> Plan:
    """A worker notices a cancellation by the real time, which must not decide when the task ends."""
    while not plan.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([asyncio.wrap_future(plan)])
    return plan.result()


def _result(value: Any) -> Any:
    return await_only(value) if inspect.isawaitable(value) else value
