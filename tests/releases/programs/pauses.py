"""A program with what 0.6.0 has added: the pause of a schedule in code, and the retry of many calls from a step."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import sessionmaker

import qstore

if TYPE_CHECKING:
    from tests.releases.programs.calls import Caller


def call_pauses(caller: Caller, *, is_async: bool) -> None:
    steps = import_module("qstore.steps")
    call = caller.method
    metadata = sa.MetaData()
    tasks = qstore.Tasks(metadata)
    engine = sa.create_engine("sqlite:///shop.sqlite")
    metadata.create_all(engine)
    bind: Any = create_async_engine("sqlite+aiosqlite:///shop.sqlite") if is_async else engine
    seen: list[str] = []

    @tasks.task(cron="@yearly", atomic=False)
    def flow(step: str = "a") -> None:
        steps.run(step, seen.append, step)
        raise qstore.Reject

    worker = tasks.worker(sessionmaker(engine))
    try:
        flow.send_many(engine, [{"step": "a"}, {"step": "b"}])
        worker.drain()
        assert call(tasks, "retry_all", bind, task=flow, from_step="a") == 1, "retry_all has not changed one call"
        worker.drain()
        assert sorted(seen) == ["a", "a", "b"], f"after retry_all, the steps {seen} have run"
        for method in ("pause_schedule", "resume_schedule"):
            assert call(tasks, method, bind, "flow") is True, f"{method} has no effect"
            assert call(tasks, method, bind, "flow") is False, f"{method} has an effect twice"
    finally:
        caller.wait(bind.dispose())
        engine.dispose()
