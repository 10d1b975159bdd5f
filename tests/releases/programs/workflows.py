"""A program with what 0.4.0 has added: middleware, priorities, debouncing, lists of limits and child calls."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import qstore
from tests.releases.programs.tasks import DAY

if TYPE_CHECKING:
    from tests.releases.programs.calls import Caller


def call_workflows(caller: Caller, *, is_async: bool) -> None:
    steps = import_module("qstore.steps")
    engine, metadata, call = sa.create_engine("sqlite:///shop.sqlite"), sa.MetaData(), caller.method
    tasks, seen, sends, failures = qstore.Tasks(metadata, queues=["default", "urgent"]), [], [], []
    metadata.create_all(engine)
    bind: Any = create_async_engine("sqlite+aiosqlite:///shop.sqlite") if is_async else engine
    sessions: Any = async_sessionmaker(bind, expire_on_commit=False) if is_async else sessionmaker(bind)

    class Own(qstore.Middleware):
        @contextmanager
        def around_send(self, sending: Any) -> Iterator[None]:
            sending.headers["tenant"] = "acme"
            yield
            sends.append((sending.kind, sending.queue, sending.is_delayed, [each.ref for each in sending.sent]))

        def around_run(self, message: Any) -> Any:
            assert message.headers["tenant"] == "acme", "around_run lacks the headers"
            assert "text" in message.arguments, "around_run lacks the arguments"
            return nullcontext()

        def on_failure(self, message: Any, error: BaseException, *, is_dead: bool) -> None:
            failures.append((message.kind, type(error), is_dead))

    def note(text: str) -> None:
        seen.append(text)
        if text.startswith("fails"):
            raise LookupError(text)

    def flow(session, text):
        try:
            steps.run("a", note, "fails in a step")
        except LookupError as error:
            child = steps.run("b", tasks["note"].send, session, "fails in a child")
            steps.wait_for(name="c", calls=[child], despite_dead=True)
            steps.run("d", note, f"after it {error}")

    async def flow_async(session, text):
        async def fail() -> None:
            note("fails in a step")

        try:
            await steps.run_async("a", fail)
        except LookupError as error:
            child = await steps.run_async("b", tasks["note"].send, session, "fails in a child")
            await steps.wait_for_async(name="c", calls=[child], despite_dead=True)
            await steps.run_async("d", note, f"after it {error}")

    def waits(text: str) -> None:
        with suppress(steps.NoSignal):
            steps.wait("a", "never", DAY)
        note(text)

    call(tasks, "add_middleware", Own())
    tasks.add_middleware(qstore.Middleware())
    if find_spec("sentry_sdk"):
        caller("qstore.sentry.instrument", import_module("qstore.sentry").instrument, tasks)
    limits = [qstore.Limit(name="each", at_once=1, by="text"), qstore.Limit(name="all", rate=100)]
    task = tasks.task(note, limit=limits, max_attempts=1)
    tasks.task(name="flow", atomic=False)(flow_async if is_async else flow)
    tasks.task(waits, atomic=False)
    worker = call(tasks, "worker", sessions, total_concurrency=1, priorities={"urgent": 1})
    try:
        task.send(engine, "ordinary")
        urgent = task.options(queue="urgent").send(engine, "urgent")
        debounced = task.options(unique="key", replace=True, delay=DAY, max_delay=timedelta(days=2))
        first, second = (debounced.send(engine, text) for text in ("draft", "final"))
        assert (second.ref, second.is_new) == (first.ref, False), "a debounced send makes a second call"
        strict = task.options(after=call(tasks, "status", bind, first), despite_cancelled=False).send(engine, "never")
        assert sends[1:3] == [("note", "urgent", False, [urgent.ref]), ("note", "default", True, [first.ref])], sends
        tasks.cancel(engine, first)
        caller.wait(worker.drain())
        assert seen == ["urgent", "ordinary"], f"with priorities, the tasks have seen {seen}"
        assert call(tasks, "status", bind, strict).state == "cancelled", "despite_cancelled=False has no effect"
        seen.clear()
        sent = tasks["flow"].send(engine, "text")
        caller.wait(worker.drain())
        assert seen == ["fails in a step", "fails in a child", "after it fails in a step"], f"the flow has run {seen}"
        assert failures == [("note", LookupError, True)], f"on_failure has seen {failures}"
        trail = [(each.name, each.kind, bool(each.error)) for each in call(tasks, "steps", bind, sent)]
        assert trail == [("a", "step", True), ("b", "step", False), ("c", "wait", False), ("d", "step", False)], trail
        with Session(engine) as session:
            tasks["waits"].send(session, "timed out")
            assert (tasks.drain(session), tasks.drain(session, time_out=True)) == (0, 1), "time_out= ends no wait"
        with qstore.open_view(engine, immutable=True) as view:
            call(view, "limits")
    finally:
        caller.wait(bind.dispose())
        engine.dispose()
