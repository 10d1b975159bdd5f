"""What a task gets from its worker: the session, its own rules for retries, and the current message."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, scoped_session

import qstore
from tests.support.application import BOTH_KINDS, Application, Note
from tests.tasks.kinds import mysql_in_ci

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(app="postgresql", queue="orders"),
    pytest.mark.exhaustive_if(each_app="async postgresql", queue="orders"),
]


each_kind = pytest.mark.parametrize("queue", BOTH_KINDS)


def at_once(attempt: int) -> float:
    return 0


def attempt() -> int:
    message = qstore.current_message()
    assert message is not None
    return message.attempt


@mysql_in_ci("each_app")
@each_kind
def test_a_task_with_a_session_takes_effect_once(each_app: Application, queue: str) -> None:
    app = each_app
    record = app.recorder(queue="reports")

    @app.task(queue=queue, atomic=True, retry_delay=0)
    def write(session: Session) -> None:
        session.add(Note(text=f"attempt {attempt()}"))
        record.send(session, attempt())
        session.commit()
        if attempt() == 1:
            raise ConnectionError

    write.send(app.engine)
    assert app.drain() == 2
    assert (app.notes(), app.calls) == (["attempt 2"], [2])


def test_a_task_that_uses_the_scoped_session_takes_effect_once(each_database: Application) -> None:
    app = each_database
    scoped = scoped_session(app.sessions)

    @app.task(atomic=True, retry_delay=0)
    def write() -> None:
        scoped.add(Note(text=f"attempt {attempt()}"))
        scoped.commit()
        if attempt() == 1:
            raise ConnectionError

    write.send(app.engine)
    app.tasks.worker(scoped).drain()
    assert app.notes() == ["attempt 2"]


def test_a_task_without_a_session_can_commit_on_its_own_and_runs_at_least_once(each_app: Application) -> None:
    app = each_app

    @app.task(retry_delay=0)
    def write() -> None:
        with app.sessions.begin() as session:
            session.add(Note(text=f"attempt {attempt()}"))
        if attempt() == 1:
            raise ConnectionError

    write.send(app.engine)
    app.drain()
    assert app.notes() == ["attempt 1", "attempt 2"]


@each_kind
def test_max_attempts_of_a_task_replaces_that_of_the_worker(each_app: Application, queue: str) -> None:
    app = each_app

    def fail(name: str) -> None:
        message = qstore.current_message()
        assert message is not None
        app.calls.append((name, message.is_last_attempt))
        raise ConnectionError

    limits: dict[str, dict[str, int]] = {"lower": {"max_attempts": 1}, "same": {}, "higher": {"max_attempts": 3}}
    for name, options in limits.items():
        app.task(name=name, queue=queue, **options)(fail).send(app.engine, name)
    app.drain(max_attempts=2, retry_delay=at_once)
    assert {name: [is_last for each, is_last in app.calls if each == name] for name in limits} == {
        "lower": [True],
        "same": [False, True],
        "higher": [False, False, True],
    }
    assert len(app.reasons(queue)) == 3


def test_max_attempts_none_retries_without_end(app: Application) -> None:
    @app.task(max_attempts=None, retry_delay=0)
    def stubborn() -> None:
        if attempt() < 4:
            raise ConnectionError

    stubborn.send(app.engine)
    assert app.drain(max_attempts=2) == 1
    assert app.reasons() == []


@each_kind
def test_the_rules_of_a_task_also_hold_for_errors_of_the_commit(each_app: Application, queue: str) -> None:
    app = each_app

    def write_twice(session: Session, name: str) -> None:
        app.calls.append(name)
        session.add_all([Note(text="same"), Note(text="same")])

    app.task(name="a", queue=queue, max_attempts=3, retry_delay=0)(write_twice).send(app.engine, "a")
    app.task(name="b", queue=queue, retry_on=ConnectionError)(write_twice).send(app.engine, "b")
    app.drain(max_attempts=2)
    assert sorted(app.calls) == ["a", "a", "a", "b"]
    assert ["IntegrityError" in reason for reason in app.reasons(queue)] == [True, True]


@each_kind
def test_retry_delay_is_seconds_or_a_function_of_the_attempt(app: Application, queue: str) -> None:
    start = app.clock.now

    def fail(name: str) -> None:
        app.calls.append((name, app.clock.now - start))
        raise ConnectionError

    app.task(name="a", queue=queue, retry_delay=100)(fail).send(app.engine, "fixed")
    app.task(name="b", queue=queue, retry_delay=lambda attempt: 100 * attempt)(fail).send(app.engine, "growing")
    for seconds in (0, 99, 101, 202, 303):
        app.clock.now = start + seconds
        app.drain(retry_delay=at_once)
    assert [at for name, at in app.calls if name == "fixed"] == [0, 101, 202, 303]
    assert [at for name, at in app.calls if name == "growing"] == [0, 101, 303]


@each_kind
def test_retry_on_names_the_errors_that_get_another_attempt(app: Application, queue: str) -> None:
    errors = {
        "subclass": ConnectionResetError(),
        "second": KeyError(),
        "retry": qstore.Retry(),
        "conflict": qstore.StoreBusy("the database is locked"),
        "other": ZeroDivisionError(),
    }

    @app.task(queue=queue, retry_on=(ConnectionError, KeyError), retry_delay=0)
    def fail(name: str) -> None:
        if attempt() == 1:
            raise errors[name]
        app.calls.append(name)

    fail.options().send_many(app.engine, [{"name": name} for name in errors])
    app.drain()
    assert set(app.calls) == set(errors) - {"other"}
    (reason,) = app.reasons(queue)
    assert "ZeroDivisionError" in reason


@pytest.mark.timing
def test_the_timeout_of_a_task_replaces_that_of_the_worker_and_is_always_retried(app: Application) -> None:
    @app.task(timeout=1, retry_on=KeyError, retry_delay=0)
    async def hanging() -> None:
        if attempt() == 1:
            await asyncio.Event().wait()
        app.calls.append(("hanging", attempt()))

    @app.task(queue="reports", timeout=600)
    async def patient() -> None:
        while not app.calls:  # noqa: ASYNC110  until the shorter timeout has passed
            await asyncio.sleep(0.01)
        app.calls.append(("patient", attempt()))

    async def drain() -> None:
        async with app.async_engine() as engine:
            await app.tasks.worker(async_sessionmaker(engine), timeout=0.01).drain()

    hanging.send(app.engine)
    patient.send(app.engine)
    asyncio.run(drain())
    assert app.calls == [("hanging", 2), ("patient", 1)]


def test_current_message_describes_the_delivery(each_app: Application) -> None:
    app = each_app

    @app.task(max_attempts=1)
    def look() -> None:
        app.calls.append(qstore.current_message())

    first = look.send(app.engine)
    second = look.options(queue="orders", group="customer", headers={"tenant": "a"}).send(app.engine)
    app.drain()
    fields = ("id", "queue", "group", "attempt", "is_last_attempt", "scheduled_for", "headers")
    seen = sorted(app.calls, key=lambda message: message.queue)
    assert [tuple(getattr(message, field) for field in fields) for message in seen] == [
        (first.id, "default", None, 1, True, None, {}),
        (second.id, "orders", "customer", 1, True, None, {"tenant": "a"}),
    ]
    look()
    assert app.calls[-1] is None


def test_scheduled_for_is_an_aware_datetime(app: Application) -> None:
    @app.task()
    def look() -> None:
        message: Any = qstore.current_message()
        app.calls.append(message.scheduled_for)

    tick = datetime(2030, 1, 1, tzinfo=UTC)
    with app.sessions.begin() as session:
        look.message({}, scheduled_for=tick).send(session)
    app.drain()
    assert app.calls == [tick]


def test_is_last_attempt_follows_options_for(app: Application) -> None:
    @app.task()
    def look() -> None:
        message: Any = qstore.current_message()
        app.calls.append(message.is_last_attempt)

    look.send(app.engine)
    app.drain(options_for=lambda message: {"max_attempts": 1})
    assert app.calls == [True]
