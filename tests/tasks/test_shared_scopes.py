"""Calls and hooks that run in the same scope, such as a Flask context that only `lifespan` has opened."""

import asyncio
import threading
from contextlib import contextmanager
from contextvars import ContextVar, copy_context

import pytest
from sqlalchemy import insert
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session

from qstore import Middleware, steps
from qstore.worker.sessions.scoped import LOST_CHANGES
from tests.support.application import Note
from tests.support.conditions import wait_until

pytestmark = [pytest.mark.exhaustive_if(app="postgresql"), pytest.mark.slow]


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


@pytest.mark.parametrize("atomic", [True, False])
def test_calls_that_get_the_same_scope_commit_only_their_own_changes(app, atomic):
    session, all_run = scoped_session(app.sessions, request.get), threading.Barrier(3)

    @app.tasks.task(atomic=atomic, max_attempts=1)
    def work(text: str) -> None:
        session.add(Note(text=text))
        all_run.wait(60)
        int(text)

    work.send_many(app.engine, [{"text": text} for text in "1x2"])
    app.tasks.worker(session, concurrency=3, around=lambda _: scope("sender")).drain()
    assert (sorted(app.notes()), len(app.reasons()), session.registry.registry) == (["1", "2"], 1, {})


def test_a_task_can_use_an_object_that_the_lifespan_has_loaded(app):
    session, note = scoped_session(app.sessions, request.get), Note(text="lifespan")

    @contextmanager
    def lifespan():
        with scope():
            session.add(note)
            session.commit()
            yield

    @app.tasks.task(max_attempts=1)
    def work(text: str) -> None:
        session.add(note)
        note.text = text

    work.send_many(app.engine, [{"text": text} for text in "12"])
    app.tasks.worker(session, lifespan=lifespan).drain()
    assert (app.notes(), app.reasons()) == (["2"], [])


def test_each_hook_has_a_session_that_commits_unless_the_hook_fails(app, time_out):
    session, is_reported, has_ticked = scoped_session(app.sessions, request.get), threading.Event(), threading.Event()

    class Report(Middleware):
        def on_failure(self, message, error, *, is_dead):
            session.add(Note(text="failure"))
            session.commit()
            is_reported.set()

    def on_event(event):
        session.add(Note(text=event.name))
        session.flush()
        assert event.name == "started"

    def periodic(_engine):
        session.add(Note(text="periodic"))
        has_ticked.set()
        return 3600

    @app.tasks.task(max_attempts=1)
    def hang() -> None:
        session.add(Note(text="task"))
        has_ticked.wait(60)
        time_out()
        is_reported.wait(60)
        worker.stop()

    app.tasks.add_middleware(Report())
    hang.send(app.engine)
    worker = app.tasks.worker(session, concurrency=2, on_event=on_event, periodic=[periodic], handle_signals=False)
    worker.run()
    assert sorted(app.notes()) == ["failure", "periodic", "started"]
    wait_until(lambda: not session.registry.registry)


@pytest.mark.parametrize("how", ["await", "gather", "step"])
def test_the_sessions_of_asyncio_tasks_are_closed_and_their_lost_changes_refused(app, how):
    async def run():
        async with app.async_engine() as engine:
            session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

            async def child(end):
                await session.get(Note, 0)
                if end != "read":
                    session.add(Note(text=end))
                if end == "commit":
                    await session.commit()

            @app.tasks.task(atomic=False, max_attempts=1)
            async def work(end: str) -> None:
                if how == "step":
                    await steps.run_async("children", lambda: asyncio.gather(child(end)))
                    app.calls.append(end)
                else:
                    await (asyncio.gather(child(end)) if how == "gather" else asyncio.create_task(child(end)))

            await work.send_many(engine, [{"end": end} for end in ("read", "commit", "forget")])
            await app.tasks.worker(session, on_event=lambda _: session.get(Note, 0)).drain()
            assert session.registry.registry == {}

    asyncio.run(run())
    assert (app.notes(), app.reasons()) == (["commit"], [LOST_CHANGES])
    assert "forget" not in app.calls


def test_a_task_commits_the_session_of_a_scope_that_its_child_has_used_first(app):
    async def run():
        async with app.async_engine() as engine:
            session = async_scoped_session(async_sessionmaker(engine), request.get)

            async def add():
                session.add(Note(text="child"))

            @app.tasks.task(max_attempts=1)
            async def work() -> None:
                with scope("own"):
                    await asyncio.gather(add())
                    await session.commit()
                    await session.remove()

            await work.send(engine)
            await app.tasks.worker(session).drain()

    asyncio.run(run())
    assert (app.notes(), app.reasons()) == (["child"], [])


def test_an_async_hook_of_a_sync_worker_commits_its_session(app):
    session = scoped_session(app.sessions, request.get)

    class Report(Middleware):
        async def on_failure(self, message, error, *, is_dead):
            session.add(Note(text="failure"))

    app.tasks.add_middleware(Report())
    app.tasks.task(name="work", max_attempts=1)(lambda: int("x")).send(app.engine)
    app.tasks.worker(session).drain()
    assert app.notes() == ["failure"]


def test_a_hook_can_change_an_object_that_the_lifespan_has_loaded(app):
    session, note = scoped_session(app.sessions, request.get), Note(text="lifespan")

    @contextmanager
    def lifespan():
        with scope():
            session.add(note)
            session.commit()
            yield

    def on_event(event):
        note.text = event.name
        session.commit()

    app.tasks.task(name="work")(lambda: None).send(app.engine)
    app.tasks.worker(session, lifespan=lifespan, around=scope, on_event=on_event).drain()
    assert app.notes() == ["succeeded"]


@pytest.mark.parametrize("scopefunc", [request.get, threading.get_ident], ids=["variable", "thread"])
def test_a_periodic_function_can_change_an_object_of_its_earlier_call(app, scopefunc):
    session, note = scoped_session(app.sessions, scopefunc), Note()

    def periodic(_engine):
        if not app.calls:
            session.add(note)
        app.calls.append("tick")
        note.text = str(len(app.calls))
        session.commit()
        if len(app.calls) == 2:
            worker.stop()
        return 0

    worker = app.tasks.worker(session, periodic=[periodic], handle_signals=False)
    worker.run()
    assert (app.notes(), session.registry.registry) == (["2"], {})


def test_hooks_take_turns_with_the_session_of_the_lifespan(app):
    session, note = scoped_session(app.sessions, request.get), Note()

    @app.tasks.task
    def work() -> None:
        worker.stop()

    def read(_engine):
        session.get(Note, 0)
        return 3600

    def send(engine):
        work.send(engine)
        return 3600

    def on_event(event):
        if event.name == "started":
            session.add(note)
        note.text = event.name
        session.commit()

    hooks = {"lifespan": scope, "around": scope, "on_event": on_event, "periodic": [read, send]}
    worker = app.tasks.worker(session, handle_signals=False, **hooks)
    worker.run()
    assert app.notes() == ["succeeded"]


@pytest.mark.parametrize("action", ["statement", "change", "flush"])
def test_a_failed_hook_expires_the_objects_of_the_lifespan_only_if_it_has_changed_one(app, action):
    session, note = scoped_session(app.sessions, request.get), Note(text="lifespan")

    @contextmanager
    def lifespan():
        with scope():
            session.add(note)
            session.commit()
            session.refresh(note)
            yield
            app.calls.append(("text" in vars(note), note in session, note.text))
            session.commit()

    def on_event(_event):
        session.execute(insert(Note).values(text="hook"))
        if action != "statement":
            note.text = "hook"
        if action == "flush":
            session.flush()
        raise ConnectionError

    app.tasks.task(name="work")(lambda: None).send(app.engine)
    app.tasks.worker(session, lifespan=lifespan, around=scope, on_event=on_event).drain()
    assert (app.notes(), app.calls) == (["lifespan"], [(action == "statement", True, "lifespan")])


def test_the_sessions_of_a_hooks_asyncio_tasks_are_closed_with_the_hook(app):
    async def run():
        async with app.async_engine() as engine:
            session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

            async def child():
                await session.execute(insert(Note).values(text="uncommitted"))

            async def on_event(event):
                await asyncio.gather(child())
                session.add(Note(text=event.name))
                assert event.name == "started"

            @app.tasks.task
            async def work() -> None: ...

            await work.send(engine)
            await app.tasks.worker(session, on_event=on_event).drain()
            assert session.registry.registry == {}

    asyncio.run(run())
    assert app.notes() == ["started"]


def test_a_failed_hook_is_rolled_back_in_a_thread_local_session(app):
    session, sessions = scoped_session(app.sessions), []

    def write(text):
        sessions.append(session())
        session.add(Note(text=text))
        session.flush()
        raise ConnectionError

    def send(engine):
        app.calls.append(session().in_transaction())
        session.rollback()
        work.send(engine)
        return 3600

    @app.tasks.task
    def work() -> None:
        worker.stop()

    hooks = {"on_event": lambda event: write(event.name), "periodic": [lambda _: write("periodic"), send]}
    worker = app.tasks.worker(session, handle_signals=False, **hooks)
    worker.run()
    assert (app.calls, {each.in_transaction() for each in sessions}) == ([False], {False})
    assert app.notes() == []
