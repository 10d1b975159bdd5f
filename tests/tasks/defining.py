"""Tasks that several test files register."""

import sqlite3
from functools import partial
from types import SimpleNamespace
from typing import Any

from sqlalchemy.exc import OperationalError
from sqlalchemy.util import await_only, greenlet_spawn

from qstore import Limit, steps
from tests.support.application import Application, Note, message
from tests.support.conditions import wait_until


def task_of(app: Application, annotation: Any, **options: Any) -> Any:
    """Register a task with one parameter of this type."""

    def take(value: Any) -> None:
        app.calls.append(value)

    take.__annotations__ = {} if annotation is None else {"value": annotation}
    return app.task(name=f"take_{len(app.tasks.registered)}", **options)(take)


def blocking(app, limit, name="export", **options):
    """Register a task that runs until `app.go` has its number."""
    app.go = getattr(app, "go", set())

    def export(number: int, account: int = 1) -> None:
        app.calls.append(number)
        wait_until(lambda: number in app.go or "all" in app.go or ("at shutdown" in app.go and message().should_stop))

    if options.get("queue") == "orders":
        options["group"] = "number"
    return app.task(name=name, limit=limit, **options)(export)


HOURLY = Limit(rate=1, period=3600)


def workflow(app, body, limit=HOURLY, **options):
    """Register a task that calls `body(number, take)`. `take("sleep", …)` calls `steps.sleep`, or its async twin."""

    def run(number: int) -> None:
        body(number, lambda kind, *args: getattr(steps, kind)(*args))

    async def run_async(number: int) -> None:
        await greenlet_spawn(body, number, lambda kind, *args: await_only(getattr(steps, f"{kind}_async")(*args)))

    if options.get("queue") == "orders":
        options["group"] = "number"
    return app.task(name="flow", atomic=False, limit=limit, **options)(run_async if app.is_async else run)


def sleeper(app, limit=HOURLY, **options):
    def body(number, take):
        take("sleep", "pause", 10)
        app.calls.append(number)

    return workflow(app, body, limit, **options)


def steps_of(app):
    if not app.is_async:
        return steps
    twins = {"run": steps.run_async, "sleep": steps.sleep_async, "wait": steps.wait_async}
    return SimpleNamespace(**{name: partial(lambda it, *args: await_only(it(*args)), it) for name, it in twins.items()})


def note(session, text):
    session.add(Note(text=text))


def locked():
    error = sqlite3.OperationalError("database is locked")
    error.sqlite_errorcode = sqlite3.SQLITE_BUSY
    return OperationalError("UPDATE", (), error)
