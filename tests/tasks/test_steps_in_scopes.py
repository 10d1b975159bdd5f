"""Steps of a task that opens scopes of its own, such as Flask's application contexts."""

import asyncio
import threading
from contextlib import contextmanager, suppress

import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session

from qstore import steps
from qstore.worker.sessions.scoped import LOST_CHANGES
from tests.tasks.application import Note


class Site:
    def __init__(self, app):
        self._scopes = [object()]
        self.session = scoped_session(app.sessions, lambda: self._scopes[-1])

    @contextmanager
    def context(self):
        self._scopes.append(object())
        try:
            yield
        finally:
            try:
                self.session.remove()
            finally:
                self._scopes.pop()

    def add(self, text):
        self.session.add(Note(text=text))


@pytest.mark.parametrize("flushes", [True, False])
def test_steps_commit_or_roll_back_the_session_of_a_scope_around_them(app, flushes):
    site, failures = Site(app), [ConnectionError()]

    def add(text):
        site.add(text)
        if flushes:
            site.session.flush()
        int(text)

    @app.tasks.task(atomic=False, retry_delay=0, max_attempts=2)
    def work() -> None:
        with site.context():
            for text in "1x2":
                with suppress(ValueError):
                    steps.run(text, add, text)
            if failures:
                raise failures.pop()
            site.session.commit()

    work.send(app.engine)
    app.tasks.worker(site.session).drain()
    assert (app.notes(), app.reasons()) == (["1", "2"], [])


def test_an_async_step_commits_the_session_of_a_scope_around_it(app):
    async def run():
        async with app.async_engine() as engine:
            scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

            async def add() -> None:
                scoped.add(Note(text="1"))

            async def in_scope():
                await steps.run_async("add", add)
                await scoped.remove()

            @app.tasks.task(atomic=False)
            async def work() -> None:
                await asyncio.create_task(in_scope())

            await work.send(engine)
            await app.tasks.worker(scoped).drain()

    asyncio.run(run())
    assert (app.notes(), app.reasons()) == (["1"], [])


def test_a_step_refuses_earlier_changes_in_the_scope_around_it(app):
    site = Site(app)

    @app.tasks.task(atomic=False)
    def work() -> None:
        with site.context():
            site.add("in each run")
            steps.run("add", site.add, "1")

    work.send(app.engine)
    app.tasks.worker(site.session).drain()
    assert (app.notes(), ["begins with uncommitted changes" in each for each in app.reasons()]) == ([], [True])


@pytest.mark.parametrize("caught_in_step", [(), (Exception,)])
def test_a_step_that_has_lost_changes_in_its_scope_runs_again_whatever_the_task_catches(app, caught_in_step):
    site, is_corrected = Site(app), False

    def add():
        with suppress(*caught_in_step), site.context():
            site.add("1")
            if is_corrected:
                site.session.commit()

    @app.tasks.task(atomic=False)
    def work() -> None:
        with suppress(Exception):
            steps.run("first", add)
        steps.run("second", site.add, "2")

    call = work.send(app.engine)
    app.tasks.worker(site.session).drain()
    assert (app.notes(), app.reasons()) == ([], [LOST_CHANGES])
    is_corrected = True
    app.tasks.retry(app.engine, call)
    app.tasks.worker(site.session).drain()
    assert (app.notes(), app.reasons()) == (["1", "2"], [])


def test_a_call_does_not_close_the_session_of_another_call_in_a_shared_scope(app):
    site, has_ended = Site(app), threading.Event()

    @app.tasks.task(atomic=False)
    def slow() -> None:
        session = site.session()
        session.connection()
        quick.send(app.engine)
        assert has_ended.wait(60)
        app.calls.append(session.in_transaction())

    @app.tasks.task
    def quick() -> None:
        app.calls.append("quick")

    def on_event(event):
        if event.name == "succeeded":
            has_ended.set()

    slow.send(app.engine)
    app.tasks.worker(site.session, concurrency=2, on_event=on_event).drain()
    assert app.calls == ["quick", True]
