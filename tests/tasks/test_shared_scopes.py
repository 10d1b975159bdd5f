"""Calls that run in the worker's own scope, such as a Flask context that only `lifespan` has opened."""

import asyncio
import threading
from contextlib import contextmanager
from contextvars import ContextVar, copy_context

import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session

from qstore import Middleware
from tests.tasks.application import Note

request = ContextVar("request", default="none")


@contextmanager
def scope(name="worker"):
    token = request.set(str(name))
    try:
        yield
    finally:
        request.reset(token)


@pytest.mark.parametrize("lifespan", [None, scope])
@pytest.mark.parametrize("atomic", [True, False])
def test_each_call_commits_only_its_own_changes(app, atomic, lifespan):
    session, all_run = scoped_session(app.sessions, request.get), threading.Barrier(3)

    @app.tasks.task(atomic=atomic, max_attempts=1)
    def work(text: str) -> None:
        session.add(Note(text=text))
        all_run.wait(60)
        int(text)

    work.send_many(app.engine, [{"text": text} for text in "1x2"])
    with scope("caller"):
        app.tasks.worker(session, concurrency=3, lifespan=lifespan).drain()
    assert (sorted(app.notes()), len(app.reasons()), session.registry.registry) == (["1", "2"], 1, {})


@pytest.mark.parametrize("atomic", [True, False])
def test_each_async_call_commits_only_its_own_changes(app, atomic):
    async def run():
        async with app.async_engine() as engine:
            session, all_run = async_scoped_session(async_sessionmaker(engine), request.get), asyncio.Barrier(3)

            @app.tasks.task(atomic=atomic, max_attempts=1, timeout=60)
            async def work(text: str) -> None:
                session.add(Note(text=text))
                await all_run.wait()
                int(text)

            await work.send_many(engine, [{"text": text} for text in "1x2"])
            await app.tasks.worker(session, concurrency=3).drain()

    asyncio.run(run())
    assert (sorted(app.notes()), len(app.reasons())) == (["1", "2"], 1)


def test_a_call_leaves_the_session_of_the_workers_caller_alone(app):
    session, contexts = scoped_session(app.sessions, request.get), []

    @app.tasks.task
    def work() -> None:
        session.add(Note(text="task"))
        contexts.append(copy_context())

    work.send(app.engine)
    session.add(draft := Note(text="draft"))
    app.tasks.worker(session).drain()
    assert (app.notes(), list(session.new)) == (["task"], [draft])
    assert contexts[0].run(session) is session()
    session.remove()


def test_a_session_that_middleware_uses_outside_of_around_ends_with_its_call(app):
    session, sessions = scoped_session(app.sessions, request.get), set()

    class Lookup(Middleware):
        @contextmanager
        def around_run(self, _message):
            sessions.add(session())
            yield
            session.get(Note, 0)

    app.tasks.add_middleware(Lookup())
    app.tasks.task(name="work")(lambda: None).send_many(app.engine, [{}, {}])
    app.tasks.worker(session, around=scope).drain()
    assert ([each.in_transaction() for each in sessions], session.registry.registry) == ([False, False], {})
