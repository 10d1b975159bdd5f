"""Durable steps, sleeps and signals. Each task is written once, and an async application runs the async functions."""

import asyncio
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from unittest import mock

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from qstore.tasks.running.call import current_call
from tests.support.application import BOTH_KINDS, message, notes_in
from tests.support.conditions import wait_until
from tests.tasks.defining import note, steps_of
from tests.tasks.kinds import mysql_in_ci

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async mysql", queue="orders")]


class Payment(BaseModel):
    amount: Decimal
    at: datetime


PAYMENT = Payment(amount=Decimal("1.50"), at=datetime(2030, 1, 2, tzinfo=UTC))


@mysql_in_ci("each_app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_retry_goes_on_behind_the_steps_that_have_ended(each_app, queue):
    app, flow, runs = each_app, steps_of(each_app), []

    def pay() -> Payment:
        app.calls.append("pay")
        return PAYMENT

    def book(session):
        app.calls.append("book")
        note(session, "booked")
        session.flush()
        if app.calls.count("book") == 1:
            raise OSError

    @app.task(queue=queue, atomic=False, retry_delay=0)
    def fulfil(session: Session) -> None:
        runs.append(flow.run("pay", pay))
        flow.run("book", book, session)
        note(session, "done")
        if len(runs) == 2:
            raise OSError

    fulfil.send(app.engine)
    app.drain()

    assert (app.calls, runs, app.notes()) == (["pay", "book", "book"], [PAYMENT] * 3, ["booked", "done"])
    assert app.rows_of_waiting() == {}


@mysql_in_ci("each_app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_sleep_and_a_wait_use_no_attempt_and_the_group_waits(each_app, queue):
    app, flow = each_app, steps_of(each_app)

    @app.task(queue=queue, atomic=False, max_attempts=1, expires=30)
    def fulfil(session: Session) -> None:
        try:
            flow.sleep("cool off", 3600)
            answer = flow.wait("approval", "approved:17", 86400)
        except Exception:  # noqa: BLE001  it must not catch the parking
            answer = {"by": "caught"}
        note(session, answer["by"])

    def status():
        found = app.tasks.status(app.engine, sent)
        return found.state, found.attempts, found.waits_for.partition(",")[0]

    sent = fulfil.send(app.engine)
    app.recorder(queue=queue).options(**({"group": "fulfil"} if queue == "orders" else {})).send(app.engine, "next")
    app.drain()
    app.clock.advance(3599)
    app.queue(queue).release(sent.id)
    app.drain()
    assert status() == ("queued", 0, "the end of its sleep 'cool off'")
    app.clock.advance(2)
    app.drain()
    assert status() == ("queued", 0, "the signal 'approved:17'")
    assert app.calls == ([] if queue == "orders" else ["next"])

    for ending in (Session.rollback, Session.commit):
        with app.sessions() as session:
            assert app.tasks.signal(session, "approved:17", {"by": "ada"})
            ending(session)
    app.drain()

    assert (app.notes(), app.calls, app.rows_of_waiting()) == (["ada"], ["next"], {"signals": 1})
    app.clock.advance(7 * 86400 + 1 + 3600)
    app.drain()
    assert app.rows_of_waiting() == {}


@mysql_in_ci("each_app")
def test_a_signal_can_come_early_wakes_each_call_and_wins_over_the_timeout(each_app):
    app, flow = each_app, steps_of(each_app)

    @app.task(atomic=False)
    def waiter(session: Session, signal: str) -> None:
        app.calls.append(flow.wait("wait", signal, 10))

    async def signal():
        async with app.async_engine() as engine:
            return await app.tasks.signal(engine, "early", 1)

    assert asyncio.run(signal())
    waiter.send_many(app.engine, [{"signal": each} for each in ("early", "late", "late")])
    app.drain()
    app.clock.advance(11)
    app.tasks.signal(app.engine, "late", 2)

    assert (app.drain(), app.calls) == (2, [1, 2, 2])


def test_a_call_that_was_parked_beside_its_signal_is_woken(each_database):
    app = each_database

    @app.task(atomic=False)
    def waiter() -> None:
        try:
            app.calls.append(steps.wait("wait", "go", 600))
        finally:
            app.tasks.signal(app.engine, "go", "value")

    waiter.send(app.engine)

    assert (app.drain(), app.calls) == (1, ["value"])


def test_a_caught_no_signal_is_raised_in_each_run_and_a_dead_letter_keeps_its_steps(each_app):
    app, flow = each_app, steps_of(each_app)

    @app.task(atomic=False, retry_delay=0)
    def waiter(session: Session) -> None:
        flow.run("first", app.calls.append, "first")
        try:
            flow.wait("wait", "go", 10)
        except steps.NoSignal as error:
            app.calls.append("no signal")
            raise qstore.Reject(str(error)) from None

    sent = waiter.send(app.engine)
    app.drain()
    app.clock.advance(11)
    app.drain()
    assert "the signal 'go' has not come" in app.reasons()[0]
    app.tasks.signal(app.engine, "go")
    app.queue("default").redrive()
    app.drain()

    assert (app.calls, app.rows_of_waiting()["steps"]) == (["first", "no signal", "no signal"], 2)
    assert app.tasks.cancel(app.engine, sent)
    assert app.rows_of_waiting() == {"signals": 1}


def test_without_strict_replay_a_deployment_can_add_remove_and_reorder_steps(each_database):
    app, later = each_database, each_database.next_release()
    for release, names in [(app, "ab"), (later, "cb")]:

        @release.task(atomic=False, strict_replay=False)
        def work(names: str = names) -> None:
            for name in names:
                steps.run(name, app.calls.append, name)
            steps.sleep("sleep", 10)

    app.tasks["work"].send(app.engine)
    app.drain()
    app.clock.advance(11)

    assert (later.drain(), app.calls, app.rows_of_waiting()) == (1, ["a", "b", "c"], {})


def text_for_number() -> int:
    return "7"  # type: ignore[return-value]  # wrong on purpose


def changed(session, *, flushes):
    note(session, "early")
    if flushes:
        session.flush()
    steps.sleep("a", 1)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (lambda _: steps.run("a", text_for_number), "the result of the step 'a' cannot be stored"),
        (lambda _: [steps.run("a", int), steps.run("a", int)], "comes twice"),
        (lambda _: steps.run("a", steps.run, "b", int), "inside or beside"),
        (partial(changed, flushes=False), "uncommitted changes"),
        (partial(changed, flushes=True), "uncommitted changes"),
        (lambda _: [steps.run(str(each), int) for each in range(4)], "can have 3 steps"),
    ],
)
def test_a_mistake_is_named(each_database, body, reason, monkeypatch):
    monkeypatch.setattr("qstore.tasks.steps.log.MOST_STEPS", 3)

    @each_database.task(atomic=False, max_attempts=1)
    def work(session: Session) -> None:
        body(session)

    work.send(each_database.engine)
    each_database.drain()

    assert reason in each_database.reasons()[0]
    assert each_database.notes() == []


def sleeps() -> None:
    steps.sleep("a", 0)


async def sleeps_without_await() -> None:
    steps.sleep("a", 0)


def awaits_a_sleep() -> None:
    asyncio.run(steps.sleep_async("a", 0))


@pytest.mark.parametrize(
    ("function", "atomic", "is_async", "advice"),
    [
        (sleeps, True, False, "Give it atomic=False"),
        (sleeps, False, True, "steps need a session, but the task work is sync and its worker is async. Make the task"),
        (sleeps_without_await, False, True, "is async. Await steps.run_async"),
        (awaits_a_sleep, False, False, "is not async. Use steps.run"),
    ],
)
def test_a_task_that_cannot_have_its_steps_is_a_dead_letter_at_once(app, function, atomic, is_async, advice):
    app.is_async = is_async
    sent = app.task(name="work", atomic=atomic, retry_delay=0)(function).send(app.engine)
    app.drain()

    assert app.tasks.status(app.engine, sent).attempts == 1
    assert advice in app.reasons()[0]

    mended = app.next_release()
    mended.is_async = False
    mended.task(name="work", atomic=False)(sleeps)
    app.queue("default").redrive()
    assert (mended.drain(), mended.tasks.status(app.engine, sent).state) == (1, "succeeded")


def test_drain_says_that_a_sync_task_of_an_async_worker_cannot_have_steps(app):
    app.task(atomic=False)(sleeps).send(app.engine)

    async def drain():
        async with app.async_engine() as engine, AsyncSession(engine) as session:
            await app.tasks.drain(session)

    with pytest.raises(qstore.QstoreError, match="steps need a session"):
        asyncio.run(drain())


def test_steps_do_not_run_beside_each_other(app):
    app.is_async = True

    @app.task(atomic=False, max_attempts=1)
    async def beside() -> None:
        results = await asyncio.gather(
            *(steps.run_async(it, asyncio.sleep, 0.01) for it in "ab"), return_exceptions=True
        )
        raise results[1] or AssertionError

    beside.send(app.engine)
    app.drain()

    [reason] = app.reasons()
    assert "inside or beside" in reason


@mysql_in_ci("each_app")
def test_a_step_of_a_lost_message_commits_nothing(each_app):
    app, flow = each_app, steps_of(each_app)

    def late(session):
        app.tasks.cancel(app.engine, message().ref)
        note(session, "late")

    @app.task(atomic=False)
    def work(session: Session) -> None:
        flow.run("late", late, session)
        app.calls.append("went on")

    work.send(app.engine)
    app.drain()

    assert (app.calls, app.notes(), app.rows_of_waiting()) == ([], [], {})


def test_a_task_stops_before_its_next_step_when_its_worker_shuts_down(each_app):
    app, flow = each_app, steps_of(each_app)

    def first():
        app.calls.append("first")
        attempt = current_call.get().attempt
        if app.is_async:
            return asyncio.to_thread(wait_until, lambda: attempt.is_stopping)
        wait_until(lambda: attempt.is_stopping)
        message().raise_if_stopped()  # it must not end the step, which would then run twice
        return None

    @app.task(atomic=False, max_attempts=1)
    def work(session: Session) -> None:
        flow.run("first", first)
        flow.run("second", app.calls.append, "second")

    work.send(app.engine)
    with app.running():
        wait_until(lambda: app.calls)
    assert app.calls == ["first"]

    assert (app.drain(), app.calls) == (1, ["first", "second"])


def test_outside_of_a_delivery_steps_just_run():
    assert steps.run("a", divmod, 7, 2) == (3, 1)
    steps.sleep("b", 3600)
    assert asyncio.run(steps.run_async("a", asyncio.sleep, 0, 7)) == 7
    with pytest.raises(qstore.QstoreError, match="needs a worker"):
        steps.wait("c", "signal", 1)


def test_drain_ignores_sleeps_and_leaves_a_call_that_waits_for_a_signal(each_database):
    app = each_database

    @app.task(atomic=False)
    def fulfil(session: Session, signal: str) -> None:
        steps.run("book", note, session, f"booked {signal}")
        steps.sleep("cool off", 3600)
        note(session, steps.wait("approval", signal, 60))

    @app.task()
    def approve(session: Session) -> None:
        app.tasks.signal(session, "a", "ada")

    with app.sessions() as session:
        fulfil.send_many(session, [{"signal": "a"}, {"signal": "b"}])
        approve.send(session)
        assert (app.tasks.drain(session), len(app.tasks.sent(session))) == (2, 1)
        app.tasks.signal(session, "b", "bob")

        assert (app.tasks.drain(session), notes_in(session)) == (1, ["booked a", "booked b", "ada", "bob"])
    assert app.notes() == []


def test_mocks_take_run_async_for_a_coroutine_function():
    with mock.patch.object(steps, "run_async") as patched:
        assert isinstance(patched, mock.AsyncMock)
    options = mock.create_autospec(steps.StepOptions, instance=True)
    options.run_async.return_value = 7
    assert asyncio.run(options.run_async("name", print)) == 7
