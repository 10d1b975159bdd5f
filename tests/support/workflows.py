"""Lets a test write a workflow once, as a coroutine function. A sync application runs it without an event loop."""

import asyncio
from types import SimpleNamespace

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from qstore import steps
from tests.support.application import Note

NAMES = ("run", "sleep", "wait", "wait_for")


def _awaitable(function):
    async def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


def flow_of(session, *, is_async):
    """Return the functions of `steps` to await, with `session`, and `note(text)` for a step that adds a row."""
    functions = {
        name: getattr(steps, f"{name}_async") if is_async else _awaitable(getattr(steps, name)) for name in NAMES
    }
    commit = session.commit if is_async else _awaitable(session.commit)
    return SimpleNamespace(**functions, session=session, commit=commit, note=lambda text: session.add(Note(text=text)))


def run_to_end(coroutine):
    """Return the result of a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the workflow has suspended")


def workflow(app, **options):
    """Register `async def body(flow)` as a task with `atomic=False`, which is sync if the application is."""

    def register(body):
        def sync_task(session: Session) -> None:
            run_to_end(body(flow_of(session, is_async=False)))

        async def async_task(session: AsyncSession) -> None:
            await body(flow_of(session, is_async=True))

        defaults = {"name": body.__name__, "atomic": False, "retry_delay": 0}
        return app.tasks.task(**defaults | options)(async_task if app.is_async else sync_task)

    return register


def step_with(flow, **options):
    """Return a function like `flow.run` for steps with these options."""
    step = steps.options(**options)
    return step.run_async if isinstance(flow.session, AsyncSession) else _awaitable(step.run)


def failing(calls, name, error, times=1):
    """Return a function for a step. It adds its name to `calls`, and raises an error the first `times` times."""

    def function():
        calls.append(name)
        if calls.count(name) <= times:
            raise error

    return function


def pass_sleeps(app, count=1):
    """Drain the queues, also after a number of sleeps of up to a minute."""
    app.drain()
    for _ in range(count):
        app.clock.advance(61)
        app.drain()


def state_of(app, call):
    return app.tasks.status(app.engine, call).state


def in_session(app, action):
    """Call a sync function with a session that is never committed. In an async application, it is an AsyncSession."""
    if not app.is_async:
        with app.sessions() as session:
            return action(session)

    async def run():
        async with app.async_engine() as engine, AsyncSession(engine) as session:
            return await greenlet_spawn(action, session)

    return asyncio.run(run())


def drain_in(app, session, **options):
    """Call `tasks.drain` inside an action of `in_session`."""
    result = app.tasks.drain(session, **options)
    return await_only(result) if app.is_async else result
