"""A program with what 0.3.0 has added to tasks. Most of it is `**options`, which the check of names cannot see."""

from __future__ import annotations

import time
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import qstore

if TYPE_CHECKING:
    from tests.releases.programs.calls import Caller

DAY = timedelta(days=1)


def define(caller: Caller, tasks: Any, seen: list[object], *, is_async: bool) -> None:
    steps = import_module("qstore.steps")

    def double(n: int, **more: str) -> int:
        return 2 * n

    def with_context(context: str) -> None:
        seen.append(context)

    def flow() -> None:
        seen.append(steps.run("a", double, n=2))
        steps.sleep(name="b", seconds=timedelta(0))
        try:
            steps.wait(name="c", signal="never", timeout=0.001)
        except steps.NoSignal:
            seen.append(steps.wait("d", "go", DAY))

    async def flow_async() -> None:
        seen.append(await steps.run_async("a", double, n=2))
        await steps.sleep_async(name="b", seconds=timedelta(0))
        try:
            await steps.wait_async(name="c", signal="never", timeout=0.001)
        except steps.NoSignal:
            seen.append(await steps.wait_async("d", "go", DAY))

    limit = caller("qstore.Limit", qstore.Limit, at_once=2, rate=100, period=timedelta(seconds=1), by="n", name="all")
    options = {"former_names": ["old"], "keep_result": DAY, "keep_arguments": True, "expires": 3600}
    tasks.task(double, limit=limit, retry_delay=caller("qstore.backoff", qstore.backoff, 1), **options)
    tasks.task(with_context, context=True, cron="@daily")
    tasks.task(flow_async if is_async else flow, name="flow", atomic=False)


def call_tasks(caller: Caller, *, is_async: bool) -> None:
    engine, metadata, call = sa.create_engine("sqlite:///shop.sqlite"), sa.MetaData(), caller.method
    tasks = qstore.Tasks(metadata, defaults={"max_attempts": 1})
    metadata.create_all(engine)
    seen: list[object] = []
    define(caller, tasks, seen, is_async=is_async)
    call(tasks, "check")
    bind: Any = create_async_engine("sqlite+aiosqlite:///shop.sqlite") if is_async else engine
    sessions: Any = async_sessionmaker(bind) if is_async else sessionmaker(bind)
    worker = tasks.worker(sessions, atomic=True, around=lambda _: nullcontext("context"), lifespan=nullcontext)
    double = tasks["double"]
    try:
        first = double.options(unique="key", expires=datetime.now(UTC) + DAY).send(engine, 1)
        double.options(unique="key", replace=True).send(engine, 21, extra="text")
        late, cancelled = (double.options(delay=DAY).send(engine, n) for n in (2, 3))
        last = double.options(after=[first, late.ref], despite_dead=True).send(engine, 4)
        session = sessions()
        for name in ("with_context", "flow"):
            tasks[name].send_on_commit(session)
        caller.wait(session.commit())
        caller.wait(session.close())
        tasks.stores.localqueue(engine, name="default").send({"kind": "old", "data": {"n": 5}})
        assert call(tasks, "signal", bind, "go", {"a": 1}, keep=60) is True, "the signal is refused"
        assert call(tasks, "cancel", bind, cancelled) is True, "the call is not cancelled"
        for _ in range(2):
            caller.wait(worker.drain())
            time.sleep(0.01)
        assert call(double, "result", bind, first.ref, timeout=1) == 42, "the result is not that of the replacement"
        assert call(tasks, "status", bind, last).state == "queued", "after= has not waited"
        chosen = {"task": double, "queue": "default", "state": ["queued"], "arguments": {"n": 2}, "since": "1h"}
        assert [each.ref for each in call(tasks, "find", bind, **chosen, until=datetime.now(UTC))] == [late.ref]
        assert call(tasks, "retry_all", bind, **chosen) == 1, "retry_all has not changed one call"
        assert caller.wait(worker.drain()) == 2, "the call with after= has not followed"
        assert call(tasks, "cancel_all", bind, state="dead") == 0, "a call is dead"
        assert {each.state for each in tasks.find(engine)} == {"succeeded", "cancelled"}, "a call has not ended"
        assert {*map(str, seen)} == {"context", "4", "{'a': 1}"}, f"the tasks have seen {seen}"
        with Session(engine) as session:
            of_first = sa.select(tasks.Call.ref).where(tasks.Call.arguments["n"].as_integer() == 21)
            assert session.scalars(of_first).all() == [first.ref], "tasks.Call does not find the call"
    finally:
        caller.wait(bind.dispose())
        engine.dispose()
