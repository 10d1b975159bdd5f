"""The kind of session is an option of a task, and a task can ask for its session."""

import asyncio
from contextlib import nullcontext

import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session

import qstore
from tests.support.application import BOTH_KINDS, Note

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("atomic", [True, False])
def test_a_task_that_uses_current_session_is_like_one_with_the_parameter(each_app, queue, atomic):
    def add(text):
        qstore.current_session().add(Note(text=text))
        return qstore.current_session().commit()

    def write(text: str) -> None:
        add(text)
        assert text != "fails"

    async def write_async(text: str) -> None:
        await add(text)
        assert text != "fails"

    task = each_app.task(queue=queue, atomic=atomic, max_attempts=1)(write_async if each_app.is_async else write)
    task.send_many(each_app.engine, [{"text": "fails"}, {"text": "works"}])
    assert (each_app.drain(), len(each_app.reasons(queue))) == (2, 1)
    assert each_app.notes() == (["works"] if atomic else ["fails", "works"])


def test_a_sync_task_of_an_async_worker_has_no_session(app):
    app.is_async = True
    app.task(max_attempts=1)(qstore.current_session).send(app.engine)
    app.drain()
    assert "Make the task async" in app.reasons()[0]


def test_a_worker_passes_the_value_of_around_as_the_context(each_app):
    def note(request: str, value: int) -> None:
        each_app.calls.append((request, value))

    each_app.task(context=True)(note).send(each_app.engine, 7)
    assert (each_app.drain(around=lambda _: nullcontext("request")), each_app.calls) == (1, [("request", 7)])


def test_a_call_with_a_context_waits_for_a_worker_that_has_around(app):
    task = app.task(name="note", context=True, queue="reports")(lambda request: app.calls.append([request]))
    task.options(queue="default").send(app.engine)
    assert (app.drain(queues=["default"]), app.calls, [each.attempts for each in app.waiting()]) == (0, [], [0])


def test_each_real_commit_sends_the_calls_that_wait_for_it(each_app):
    record, seen = each_app.recorder(queue="reports"), []

    @each_app.task(atomic=False)
    def send_twice(session: Session) -> None:
        for number in (1, 2):
            record.send_on_commit(session, number)
            seen.append(len(each_app.waiting("reports")))
            if number == 1:
                session.commit()

    send_twice.send(each_app.engine)
    assert (each_app.drain(queues=["default"]), seen, len(each_app.waiting("reports"))) == (1, [0, 1], 2)


@pytest.mark.parametrize("habit", ["none", "scope", "remove", "remove last", "scope, not atomic"])
@pytest.mark.parametrize("is_async", [False, True])
def test_an_atomic_task_with_a_second_scoped_session_gets_a_warning(app, caplog, habit, is_async):
    """With Flask-SQLAlchemy, the scope is the application context."""
    scope = ["worker"]

    def use(scoped):
        if habit.startswith("scope"):
            scope.append("own")
        if habit == "remove":
            scoped.registry.clear()
        scoped()
        if habit == "remove last" or scope[1:]:
            scoped.registry.clear()
        del scope[1:]

    async def drain():
        async with app.async_engine() as engine:
            scoped = async_scoped_session(async_sessionmaker(engine), lambda: scope[-1])

            @app.tasks.task(atomic="not atomic" not in habit)
            async def job() -> None:
                use(scoped)

            await job.send(engine)
            return await app.tasks.worker(scoped, queues=["default"], concurrency=1).drain()

    if is_async:
        assert asyncio.run(drain()) == 1
    else:
        scoped = scoped_session(app.sessions, lambda: scope[-1])
        app.task(name="job", atomic="not atomic" not in habit)(lambda: use(scoped)).send(app.engine)
        assert app.tasks.worker(scoped, queues=["default"], concurrency=1).drain() == 1
    has_second = habit == "scope"  # after remove(), a task gets its own session again
    assert ("the task job has got a second session" in caplog.text) == has_second


@pytest.mark.parametrize("scopefunc", [asyncio.current_task, lambda: "request"], ids=["current_task", "shared"])
@pytest.mark.parametrize("options", [{}, {"atomic": True}, {"atomic": False}], ids=["default", "atomic", "not atomic"])
def test_an_async_task_gets_its_own_session_again_after_remove(app, caplog, options, scopefunc):
    sessions = []

    async def drain():
        async with app.async_engine() as engine:
            scoped = async_scoped_session(async_sessionmaker(engine), scopefunc)

            @app.tasks.task(**options)
            async def job() -> None:
                sessions.append(scoped())
                scoped.add(Note(text="before"))
                await scoped.commit()
                await scoped.remove()
                sessions.append(scoped())
                scoped.add(Note(text="after"))

            await job.send(engine)
            await app.tasks.worker(scoped, queues=["default"]).drain()

    asyncio.run(drain())
    before, after = sessions
    assert after is before
    assert app.notes() == ["before", "after"]
    assert app.reasons() == []
    assert "second session" not in caplog.text


def test_removing_an_async_scoped_session_with_changes_gets_a_warning(app, caplog):
    async def drain():
        async with app.async_engine() as engine:
            scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

            @app.tasks.task(atomic=False)
            async def job(end: str) -> None:
                scoped.add(Note(text=end))
                await getattr(scoped, end)()
                await scoped.remove()

            await job.send_many(engine, [{"end": "flush"}, {"end": "commit"}])
            await app.tasks.worker(scoped, queues=["default"]).drain()

    asyncio.run(drain())
    assert (app.notes(), app.reasons(), caplog.text.count("dropped uncommitted changes")) == (["commit"], [], 1)
