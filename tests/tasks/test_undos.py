"""The finished steps of a call are undone before the call is dead or cancelled."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest
from sqlalchemy.util import await_only

import qstore
from qstore import steps
from qstore.tasks.steps.log import StepLog
from tests.support.application import BOTH_KINDS, Note, message, notes_in
from tests.support.workflows import failing, pass_sleeps, state_of, step_with, workflow
from tests.tasks.kinds import mysql_in_ci

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(app="postgresql"),
    pytest.mark.exhaustive_if(each_app="async postgresql"),
]


UNDONE = ["flight", "car", "no car", "no flight"]


def trip(app, then, *, first=int, before_undo=str, queue="default", **options):
    """Send a call that books a flight and a car, and awaits `then(flow)`. Each step and each undo adds a note."""

    def book(name: str) -> str:
        qstore.current_session().add(Note(text=name))
        return name

    def undo(name):
        qstore.current_session().add(Note(text=f"no {name}"))
        before_undo(name)

    async def undo_async(name):
        await asyncio.sleep(0)
        undo(name)

    @workflow(app, queue=queue, **{"max_attempts": 2} | options)
    async def travel(flow):
        if first():
            return
        for name in ("flight", "car"):
            await step_with(flow, undo=undo_async if app.is_async else undo)(name, book, name)
        await then(flow)

    return (travel.options(group="a") if queue == "orders" else travel).send(app.engine)


def cancel_from_task(app, call):
    """Cancel a call without blocking the event loop, in which the worker can hold SQLite's write lock."""
    if app.is_async:
        return await_only(asyncio.to_thread(app.tasks.cancel, app.engine, call))
    return app.tasks.cancel(app.engine, call)


def no_rooms():
    raise LookupError("no rooms")


async def fails(flow):
    await flow.run("hotel", no_rooms)


async def sleeps(flow):
    await flow.sleep("pause", 60)


async def waits(flow):
    await flow.wait("approval", "approved", 60)


async def retries(flow):
    await step_with(flow, retry_delay=60, undo=flow.note)("hotel", no_rooms)


async def asks_for_retries(flow):
    await flow.run("hotel", failing([], "hotel", qstore.Retry(60)))


async def makes_a_mistake(flow):
    await flow.run("car", int)


async def cannot_commit(flow):
    flow.note("car")


async def writes(flow):
    flow.note("confirmed")


async def returns(flow):
    pass


def test_steps_are_undone_newest_first_after_the_last_attempt(each_app, caplog):
    app = each_app

    async def then(flow):
        try:
            await fails(flow)
        finally:
            app.calls.append("left")
            flow.note("uncommitted")

    call = trip(app, then, before_undo=app.calls.append)
    for _ in range(2):  # the redrive runs no step
        app.drain()
        assert (app.notes(), app.reasons()) == (UNDONE, ["LookupError: no rooms"])
        assert not app.tasks.retry(app.engine, call)
        app.tasks.repository(app.engine, call.queue).redrive([call.id])

    assert app.calls == ["left", "left", "car", "flight", "left"]
    assert caplog.text.count("the call had undone its steps. Retry it from the step 'flight'") == 1


@pytest.mark.parametrize("then", [waits, retries, asks_for_retries])
def test_each_final_error_runs_the_undos(app, then):
    call = trip(app, then)
    pass_sleeps(app)

    assert (app.notes(), state_of(app, call)) == (UNDONE, "dead")


@pytest.mark.parametrize("is_continued", [True, False])
def test_an_undo_that_fails_for_good_is_continued_or_skipped(each_app, is_continued):
    app = each_app
    refuse = failing(app.calls, "undo", OSError("down"), 3)
    call = trip(app, fails, before_undo=lambda name: name == "flight" and refuse(), retry_on=())
    app.drain()
    assert (app.notes(), len(app.calls)) == (UNDONE[:3], 2)
    assert app.reasons() == ["'undo:flight' has failed: OSError: down"]

    assert (app.tasks.retry if is_continued else app.tasks.cancel)(app.engine, call)
    app.drain()
    assert (app.notes(), app.reasons()) == ((UNDONE, ["LookupError: no rooms"]) if is_continued else (UNDONE[:3], []))


@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("then", [sleeps, waits, retries, makes_a_mistake, cannot_commit])
def test_cancel_undoes_a_waiting_or_dead_call(app, then, queue):
    call = trip(app, then, queue=queue)
    app.drain()
    assert app.notes() == UNDONE[:2]

    assert [app.tasks.cancel(app.engine, call) for _ in range(2)] == [True, False]
    assert state_of(app, call) == "queued"
    app.drain()
    assert (app.notes(), state_of(app, call), app.rows_of_waiting()) == (UNDONE, "cancelled", {})


@pytest.mark.parametrize("is_cancelled_first", [False, True])
def test_after_a_crash_of_the_last_attempt_only_cancel_runs_the_undos(app, is_cancelled_first):
    call = trip(app, sleeps, max_attempts=1)
    app.drain()
    app.clock.advance(61)
    assert app.queue("default").receive(1)  # by a worker that crashes
    if not is_cancelled_first:
        app.clock.advance(3600)
        app.drain()
        assert (app.notes(), state_of(app, call)) == (UNDONE[:2], "dead")

    assert app.tasks.cancel(app.engine, call)
    app.clock.advance(3600)
    app.drain()
    assert (app.notes(), state_of(app, call)) == (UNDONE, "cancelled")


def test_a_replay_that_misses_an_undo_names_its_step(each_app):
    app = each_app
    call = trip(app, sleeps, first=iter([False, True, False]).__next__)
    app.drain()
    app.tasks.cancel(app.engine, call)
    app.drain()
    assert "the step 'car' cannot be undone" in app.reasons()[0]

    app.tasks.retry(app.engine, call)
    app.drain()
    assert (app.notes(), state_of(app, call)) == (UNDONE, "cancelled")


def test_a_new_step_that_hides_an_undo_is_named(app):
    names = ["flight"]

    @app.tasks.task(atomic=False)
    def book() -> None:
        for name in names:
            steps.options(undo=app.calls.append).run(name, str, name)
        steps.sleep("pause", 60)

    call = book.send(app.engine)
    app.drain()
    names.insert(0, "visa")
    app.tasks.cancel(app.engine, call)
    app.drain()
    assert "ended at 'visa'" in app.reasons()[0]

    names.reverse()
    app.tasks.retry(app.engine, call)
    app.drain()
    assert (app.calls, state_of(app, call)) == (["flight"], "cancelled")


def test_a_call_that_dies_before_its_stored_steps_can_go_on(app):
    call = trip(app, sleeps, first=lambda: app.calls and no_rooms())
    app.drain()
    app.calls.append("broken")
    pass_sleeps(app)
    assert all(part in app.reasons()[0] for part in ("'car' cannot be undone", "no rooms"))

    app.calls.clear()
    app.tasks.retry(app.engine, call)
    app.drain()
    assert (app.notes(), state_of(app, call)) == (UNDONE[:2], "succeeded")


def test_a_step_in_the_handler_of_a_forgotten_error_is_undone(app):
    async def then(flow):
        try:
            await fails(flow)
        except LookupError:
            await step_with(flow, undo=app.calls.append)("tent", str, "tent")
            raise

    call = trip(app, then, retry_delay=60)
    app.drain()
    app.tasks.cancel(app.engine, call)
    app.drain()

    assert (app.calls, app.notes(), state_of(app, call)) == (["tent"], UNDONE, "cancelled")


@mysql_in_ci("each_app")
def test_a_running_step_finishes_and_is_undone_too(each_app):
    app = each_app

    def book() -> str:
        app.calls += [cancel_from_task(app, call), state_of(app, call), message().should_stop]
        return "no hotel"

    async def then(flow):
        await step_with(flow, undo=app.calls.append)("hotel", book)
        with suppress(BaseException):
            await flow.run("mail", app.calls.append, "mail")

    call = trip(app, then)
    app.drain()

    assert app.calls == [True, "running", False, "no hotel"]
    assert (app.notes(), state_of(app, call)) == (UNDONE, "cancelled")


@pytest.mark.parametrize("then", [returns, writes, sleeps, fails])
def test_a_cancellation_just_before_the_outcome_is_stored_wins(each_app, monkeypatch, then):
    app, finish = each_app, StepLog.finish

    def finish_and_cancel(log):
        try:
            finish(log)
        finally:
            app.calls.append(cancel_from_task(app, call))

    monkeypatch.setattr(StepLog, "finish", finish_and_cancel)
    call = trip(app, then, max_attempts=1)
    app.drain()

    assert (app.calls, app.notes(), state_of(app, call)) == ([True, False], UNDONE, "cancelled")


def test_undos_obey_pauses_and_hold_back_other_calls_but_ignore_rates_and_deadlines(app):
    refuse, limit = failing([], "undo", OSError), qstore.Limit(rate=1, period=3600)
    call = trip(app, sleeps, before_undo=lambda _: refuse(), limit=limit, expires=10)
    app.writer(queue="reports").options(after=[call], despite_cancelled=True).send(app.engine, "next")
    app.drain()
    app.clock.advance(20)
    app.queue("default").pause()
    app.tasks.cancel(app.engine, call)
    app.drain()
    assert app.notes() == UNDONE[:2]

    app.queue("default").resume()
    app.drain()
    assert app.notes() == [*UNDONE, "next"]


def test_cancel_calls_cancels_only_the_new_calls(each_app):
    app = each_app
    later = app.recorder().options(delay=3600)
    first, second, foreign = (later.send(app.engine) for _ in range(3))
    results = {"one": first, "many": [second, replace(foreign, is_new=False)], "none": []}

    @workflow(app)
    async def parent(flow):
        for name in results:
            await step_with(flow, undo=steps.cancel_calls)(name, results.get, name)
        await flow.wait_for("children", [first, second])

    call = parent.send(app.engine)
    app.drain()
    app.tasks.cancel(app.engine, call)
    app.drain()

    assert [state_of(app, each) for each in (call, first, second, foreign)] == ["cancelled"] * 3 + ["queued"]


def test_a_step_cannot_take_the_name_of_an_undo(app):
    trip(app, lambda flow: flow.run("undo:car", int))
    app.drain()

    assert "Rename the step" in app.reasons()[0]


@pytest.mark.parametrize(("then", "expected"), [(fails, UNDONE[:2]), (retries, UNDONE)])
def test_drain_undoes_before_an_error_that_a_worker_would_not_retry(app, then, expected):
    trip(app, then)
    with app.sessions() as session:
        with pytest.raises(LookupError):
            app.tasks.drain(session)
        assert notes_in(session) == expected


def test_drain_undoes_a_cancelled_call(app):
    call = trip(app, waits)
    with app.sessions() as session:
        app.tasks.drain(session)
        app.tasks.cancel(session, call)

        assert app.tasks.drain(session) == 0
        assert (notes_in(session), app.tasks.status(session, call).state) == (UNDONE, "cancelled")


def test_the_replay_for_undos_ends_at_an_unfinished_sleep(app):
    hotel = failing([], "hotel", LookupError())

    async def then(flow):
        try:
            await flow.run("hotel", hotel)
        except LookupError:
            await flow.run("notify", int)  # no later run reaches this step
            raise
        await sleeps(flow)
        app.calls.append("awake")

    call = trip(app, then)
    app.drain()
    app.tasks.cancel(app.engine, call)
    app.drain()

    assert (app.calls, app.notes(), state_of(app, call)) == ([], UNDONE, "cancelled")


@pytest.mark.parametrize("in_step", [True, False])
def test_a_call_that_is_cancelled_in_or_after_its_last_step_commits_nothing_more(each_app, in_step):
    app = each_app

    async def then(flow):
        if in_step:
            await flow.run("hotel", cancel_from_task, app, call)
        elif app.is_async:
            await asyncio.to_thread(app.tasks.cancel, app.engine, call)
        else:
            app.tasks.cancel(app.engine, call)
        flow.note("confirmed")
        await flow.commit()

    call = trip(app, then)
    app.drain()

    assert (app.notes(), state_of(app, call)) == (UNDONE, "cancelled")


@pytest.mark.parametrize("in_test", [False, True])
def test_the_replay_of_an_undone_call_commits_nothing(app, in_test):
    check = failing([], "check", qstore.Reject("no visa"))

    async def then(flow):
        check()
        with flow.session.begin():
            flow.note("confirmed")
            flow.session.flush()

    call = trip(app, then)
    app.drain()
    app.queue(call.queue).redrive([call.id])
    if in_test:
        with app.sessions.begin() as session, pytest.raises(qstore.Reject, match="no visa"):
            app.tasks.drain(session)
    app.drain()

    assert (app.notes(), app.reasons()) == (UNDONE, ["no visa"])


def test_an_async_undo_can_read_the_objects_that_the_task_has_loaded(app):
    app.is_async = True
    with app.sessions.begin() as session:
        session.add(Note(id=7, text="order"))

    @workflow(app, max_attempts=1)
    async def travel(flow):
        flow.session.sync_session.expire_on_commit = False
        order = await flow.session.get_one(Note, 7)

        async def undo(_):
            app.calls.append((order.text, flow.session.in_transaction()))

        await step_with(flow, undo=undo)("flight", int)
        await sleeps(flow)

    call = travel.send(app.engine)
    app.drain()
    app.tasks.cancel(app.engine, call)
    app.drain()

    assert (app.calls, state_of(app, call)) == ([("order", False)], "cancelled")
