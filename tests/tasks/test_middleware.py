"""Middleware surrounds sends and runs, and learns of failures. Log records name the call."""

import asyncio
import dataclasses
import logging
import threading
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import UTC, date, datetime

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore.tasks.schedules.in_code import Ticker
from tests.support.application import BOTH_KINDS, Note, message, notes_in
from tests.support.conditions import wait_until
from tests.support.workflows import pass_sleeps, state_of, workflow
from tests.tasks.running import in_test

pytestmark = pytest.mark.slow

tenant = ContextVar("tenant", default=None)


@contextmanager
def tenant_set(name):
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)


class Tenants(qstore.Middleware):
    def __init__(self):
        self.sends, self.failures = [], []

    @contextmanager
    def around_send(self, sending):
        sending.headers.setdefault("tenant", tenant.get())
        yield
        self.sends.append((sending.kind, sending.queue, sending.is_delayed, len(sending.sent)))

    def around_run(self, message):
        return tenant_set(message.headers.get("tenant"))

    def on_failure(self, message, error, *, is_dead):
        self.failures.append((message.kind, type(error).__name__, is_dead, tenant.get()))


def with_tenants(app):
    app.tasks.add_middleware(tenants := Tenants())
    return tenants


def test_each_way_of_sending_is_surrounded_once_and_the_header_reaches_the_task(each_app):
    app, headers = each_app, {"by": "a test"}
    tenants = with_tenants(app)

    @app.task()
    def note(way: str) -> None:
        app.calls.append((way, tenant.get()))

    async def send_async():
        async with app.async_engine() as engine:
            await note.send(engine, "async")

    with app.sessions() as session:
        with tenant_set("ada"):
            note.options(headers=headers).send(session, "send")
            note.send_many(session, [{"way": "many"}] * 2)
            note.options(queue="reports").send_on_commit(session, "on commit")
        session.commit()
    with tenant_set("bob"):
        asyncio.run(send_async())
        note.options(delay=3600).send(app.engine, "later")
    app.drain()

    ways = [("async", "bob"), ("many", "ada"), ("many", "ada"), ("on commit", "ada"), ("send", "ada")]
    assert (sorted(app.calls), headers) == (ways, {"by": "a test"})
    assert [each[1:] for each in tenants.sends] == [
        *(("default", False, 1), ("default", False, 2), ("reports", False, 0)),
        *(("default", False, 1), ("default", True, 1)),
    ]


def test_a_tick_is_a_send(each_database):
    app = each_database
    tenants = with_tenants(app)
    app.tasks.schedule(app.recorder(), every=60)
    ticker = Ticker(app.tasks.schedules, "default")

    ticker(app.engine)
    app.clock.advance(61)
    ticker(app.engine)

    assert tenants.sends == [("record", "default", False, 1)]


@pytest.mark.parametrize("way", ["send", "send_on_commit"])
@pytest.mark.parametrize("fault", ["raises", "no JSON", "no context manager"])
def test_a_fault_before_the_write_refuses_the_send(app, way, fault):
    class Faulty(qstore.Middleware):
        def around_send(self, sending):
            sending.headers["at"] = object() if fault == "no JSON" else 1
            if fault == "raises":
                raise qstore.InvalidInput("tenant", "there is none")
            return None if fault == "no context manager" else nullcontext()

    app.tasks.add_middleware(Faulty())
    with app.sessions() as session:
        with pytest.raises(qstore.InvalidInput, match=r"^(tenant|headers|around_send)"):
            getattr(app.recorder(), way)(session)
        session.commit()
    assert app.waiting() == []


@pytest.mark.parametrize("runner", ["worker", "tasks.drain"])
def test_the_first_middleware_is_outermost_and_all_enclose_around_and_the_task(each_app, runner):
    app = each_app

    @contextmanager
    def noting(name):
        app.calls.append(name)
        yield
        app.calls.append(f"end of {name}")

    class Outer(qstore.Middleware):
        def around_run(self, message):
            qstore.current_session().add(Note(text=f"{message.arguments['day']:%Y}"))
            return noting("outer")

    class Inner(qstore.Middleware):
        def around_run(self, _):
            @asynccontextmanager
            async def awaited():
                with noting("inner"):
                    await asyncio.sleep(0)
                    yield

            return awaited() if app.is_async else noting("inner")

    @app.task()
    def write(session: Session, day: date) -> None:
        app.calls.append("task")
        session.add(Note(text="task"))

    def in_the_test(session, drain):
        assert (drain(around=lambda _: noting("around")), notes_in(session)) == (1, ["2020", "task"])

    app.tasks.add_middleware(Outer())
    app.tasks.add_middleware(Inner())
    write.send(app.engine, date(2020, 1, 2))
    if runner == "worker":
        assert (app.drain(around=lambda _: noting("around")), app.notes()) == (1, ["2020", "task"])
    else:
        in_test(app, in_the_test)

    assert app.calls == ["outer", "inner", "around", "task", "end of around", "end of inner", "end of outer"]


def test_middleware_reaches_a_running_worker_and_suppresses_nothing(app):
    class Careless(qstore.Middleware):
        def around_run(self, message):
            app.calls.append((repr(message), dataclasses.asdict(message), dict(message.arguments)))
            return suppress(Exception)

    @app.task(max_attempts=1)
    def fail(secret: str) -> None:
        raise ValueError

    with app.running():
        app.tasks.add_middleware(Careless())
        fail.send(app.engine, "1234-5678")
        wait_until(app.reasons)

    [(text, fields, arguments)] = app.calls
    assert (app.reasons(), arguments, "1234-5678" in f"{text}{fields}") == (
        ["ValueError"],
        {"secret": "1234-5678"},
        False,
    )


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("cause", ["exception", "commit"])
def test_on_failure_follows_each_stored_failure_with_the_variables_of_the_run(each_app, queue, cause):
    app = each_app
    tenants = with_tenants(app)

    class Later(qstore.Middleware):
        async def on_failure(self, message, error, *, is_dead):
            await asyncio.sleep(0)
            app.calls.append((message.attempt, app.tasks.status(app.engine, message.ref).state == "dead"))
            raise OSError(error, is_dead)

    @app.task(queue=queue, max_attempts=2, retry_delay=0)
    def fail(session: Session) -> None:
        session.add_all([Note(text="twice"), Note(text="twice")])
        if cause == "exception":
            raise ValueError

    app.tasks.add_middleware(Later())
    with tenant_set("ada"):
        fail.send(app.engine)
    app.drain()

    name = "ValueError" if cause == "exception" else "IntegrityError"
    assert tenants.failures == [("fail", name, False, "ada"), ("fail", name, True, "ada")]
    assert app.calls == [(1, False), (2, True)]


def test_on_failure_follows_a_timeout_while_the_task_still_runs(each_app, time_out):
    app, ended = each_app, threading.Event()
    tenants = with_tenants(app)

    @app.task(max_attempts=1)
    def hang() -> None:
        time_out()
        ended.wait(60)

    with tenant_set("ada"):
        hang.send(app.engine)
    with app.running(concurrency=2):
        wait_until(lambda: tenants.failures)
        ended.set()

    assert tenants.failures == [("hang", "TimeoutError", True, "ada")]


def test_on_failure_follows_dead_letters_whose_task_has_not_run(each_app):
    app = each_app
    tenants = with_tenants(app)
    app.recorder(max_attempts=1).send(app.engine)
    app.queue("default").receive(visibility_timeout=30)  # by a worker that then crashes
    app.clock.advance(31)
    app.put("default", without="a kind")

    app.drain()

    assert sorted(tenants.failures) == [("", "Reject", True, None), ("record", "Reject", True, None)]


@pytest.mark.exhaustive_if(each_app="async postgresql")
def test_parking_postponing_cancelling_and_expiry_are_no_failures(each_app):
    app = each_app
    tenants = with_tenants(app)

    @workflow(app)
    async def pause(flow):
        await flow.sleep("pause", 60)
        if not app.calls:
            app.calls.append("postponed")
            raise qstore.Retry(0, count=False)

    @app.task(atomic=False)
    def cancelled() -> None:
        app.tasks.cancel(app.engine, message().ref)
        raise ValueError

    expired = app.recorder().options(expires=datetime(2020, 1, 1, tzinfo=UTC)).send(app.engine)
    calls = [pause.send(app.engine), cancelled.send(app.engine), expired]
    pass_sleeps(app)

    assert ([state_of(app, call) for call in calls], tenants.failures) == (["succeeded", "cancelled", "expired"], [])


def test_on_failure_comes_before_the_log_record(app, caplog):
    """Sentry drops the second event for one error."""

    class Counting(qstore.Middleware):
        def on_failure(self, *_, **__):
            app.calls.append(caplog.text.count("is a dead letter"))

    app.tasks.add_middleware(Counting())
    app.put("default", without="a kind")
    app.drain()

    assert (app.calls, caplog.text.count("is a dead letter")) == ([0], 1)


def test_add_middleware_refuses_a_class(app):
    with pytest.raises(qstore.InvalidType, match=r"an instance of a subclass of qstore\.Middleware"):
        app.tasks.add_middleware(Tenants)


def test_the_records_of_outcomes_name_the_task_and_the_call(app, caplog):
    @app.task(max_attempts=2, retry_delay=0)
    def fail() -> None:
        raise ValueError

    ref = fail.send(app.engine).ref
    app.drain()

    records = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert [(each.task, each.ref, each.outcome) for each in records] == [
        ("fail", ref, "failed"),
        ("fail", ref, "dead-lettered"),
    ]
    assert [each.getMessage() for each in records] == [
        f"fail ({ref}): message 1 in default failed at attempt 1, next one in 0.0 s: ValueError",
        f"fail ({ref}): message 1 in default is a dead letter after attempt 2: ValueError",
    ]
