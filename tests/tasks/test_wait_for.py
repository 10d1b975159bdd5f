"""Steps that send calls, `steps.wait_for`, cancelled dependencies, and timeouts in `tasks.drain`."""

import asyncio
import time
from contextlib import suppress

import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.util import await_only

import qstore
from qstore import steps
from qstore.calls.pruning import Records
from qstore.explore import doctor
from tests.support.application import BOTH_KINDS, message, no_statements, notes_in
from tests.support.workflows import failing, pass_sleeps, state_of, workflow

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async postgresql")]


def states(app, *calls):
    return [state_of(app, each) for each in calls]


def prune(app):
    app.tasks.call_stores(app.engine).transaction(lambda stores: Records(stores).prune())


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_task_sends_calls_in_steps_and_waits_for_them(each_app, queue):
    app, seen = each_app, []
    record = app.recorder(queue="reports")

    @workflow(app, queue=queue, max_attempts=1, expires=30)
    async def publish(flow):
        parts = await flow.run("parts", record.send_many, flow.session, [{"value": 1}, {"value": 2}])
        cover = await flow.run("cover", record.options(delay=60).send, flow.session, 3)
        seen.append((parts, cover, await flow.wait_for("parts done", parts), await flow.wait_for("all", cover.ref)))
        await flow.run("publish", app.calls.append, "published")
        await flow.sleep("pause", 60)

    sent = publish.send(app.engine)
    app.drain()
    assert (app.calls, app.tasks.status(app.engine, sent).waits_for) == ([1, 2], "the call reports:3")
    pass_sleeps(app, 2)

    expected = [qstore.Sent("reports", 1), qstore.Sent("reports", 2)], qstore.Sent("reports", 3), None, None
    assert (app.calls, seen, app.rows_of_waiting()) == ([1, 2, 3, "published"], [expected] * 2, {})


def test_a_step_returns_more_calls_than_fit_into_a_result(each_app):
    app, calls = each_app, [qstore.Sent("reports", id, is_new=id > 1) for id in range(1, 30_000)]

    @workflow(app, max_attempts=1)
    async def publish(flow):
        await flow.wait_for("none", [])
        await flow.wait_for("unknown", parts := await flow.run("parts", lambda: calls))
        app.calls.append(parts)

    publish.send(app.engine)
    app.drain()

    assert app.calls == [calls]


@pytest.mark.parametrize("despite_dead", [False, True])
def test_a_dead_letter_holds_the_task_back_until_its_redrive(each_app, despite_dead):
    app, is_broken = each_app, [True]
    part = app.task(name="part", max_attempts=1)(lambda: 1 / (not is_broken))

    @workflow(app)
    async def publish(flow):
        await flow.wait_for("done", await flow.run("part", part.send, flow.session), despite_dead=despite_dead)

    sent = publish.send(app.engine)
    app.drain()
    app.queue("default").release(sent.id)
    app.drain()
    assert state_of(app, sent) == ("succeeded" if despite_dead else "queued")
    assert ("holds back" in str(doctor(app.engine))) != despite_dead
    is_broken.clear()
    app.queue("default").redrive()
    app.drain()

    assert state_of(app, sent) == "succeeded"


@pytest.mark.exhaustive_if(each_app="async postgresql", ending="expired")
@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("ending", ["cancelled", "expired"])
def test_a_cancelled_or_expired_call_raises_a_kept_error_however_long_the_others_take(
    each_app, ending, is_released, caplog
):
    app, record, errors = each_app, each_app.recorder(), []
    failed, slow = (
        record.options(delay=10, expires=1).send(app.engine),
        record.options(delay=37 * 86400).send(app.engine),
    )

    @workflow(app)
    async def publish(flow):
        try:
            await flow.wait_for("done", [failed, slow])
        except qstore.CallFailed as error:
            errors.append((str(error), error.state))
            await flow.sleep("pause", 2 * 86400)
            raise

    sent = publish.options(after=record.send(app.engine)).send(app.engine)
    app.drain()
    if ending == "cancelled":
        app.tasks.cancel(app.engine, failed)
    for _ in range(4):
        app.clock.advance(15 * 86400 + 1)
        prune(app)
        if is_released:
            app.queue("default").release(sent.id)
        app.drain()

    text = f"the call {failed.ref} was cancelled"  # only its record says that a call has expired
    assert set(errors) == {(text, "cancelled")}
    assert app.tasks.status(app.engine, sent).attempts == 1
    assert (state_of(app, sent), text in app.reasons()[0]) == ("dead", True)
    assert f".CallFailed: {text}" in caplog.text


@pytest.mark.parametrize("many", [False, True])
def test_a_call_that_a_step_has_sent_is_known_as_cancelled_however_late_the_wait_begins(each_database, many):
    app, record = each_database, each_database.recorder()

    @workflow(app)
    async def ship(flow):
        send = record.options(delay=600).send_many if many else record.options(delay=600).send
        charge = await flow.run("charge", send, flow.session, [{}, {}])
        await flow.wait("packed", "packed", timeout=7 * 86400)
        await flow.wait_for("charged", charge)

    sent, other = ship.send(app.engine), record.options(delay=600).send(app.engine)
    app.drain()
    app.tasks.cancel_all(app.engine, task=record)
    for _ in range(2):
        app.clock.advance(15 * 86400)
        prune(app)
    app.tasks.signal(app.engine, "packed")
    app.drain()

    assert (state_of(app, sent), app.tasks.status(app.engine, other)) == ("dead", None)
    assert "was cancelled" in app.reasons()[0]


def test_a_step_reads_a_result_with_the_type_of_its_task(each_app):
    app = each_app

    @app.task(keep_result=3600)
    def quote() -> qstore.Progress:
        return qstore.Progress(1)

    @workflow(app)
    async def order(flow):
        await flow.wait_for("quoted", call := await flow.run("quote", quote.send, flow.session))
        app.calls.append(await flow.run("read", quote.result, flow.session, call))
        await flow.sleep("pause", 60)

    order.send(app.engine)
    pass_sleeps(app)
    assert app.calls == [qstore.Progress(1)] * 2


def test_the_outcome_of_a_wait_is_stored_when_the_call_is_woken(each_app):
    app = each_app
    child = app.recorder(queue="reports").options(delay=60).send(app.engine)

    @workflow(app)
    async def publish(flow):
        await flow.wait_for("done", child)

    sent = publish.send(app.engine)
    app.drain()
    app.tasks.cancel(app.engine, child)
    app.drain(queues=["reports"])
    [wait] = app.tasks.steps(app.engine, sent)

    assert (wait.kind, wait.error, state_of(app, sent)) == (
        "wait",
        f"CallFailed: the call {child.ref} was cancelled",
        "queued",
    )


@pytest.mark.parametrize("has_after", [False, True])
def test_going_on_after_other_calls_is_no_start_for_a_rate(each_app, has_after):
    app, record = each_app, each_app.recorder()

    @workflow(app, limit=qstore.Limit(rate=1, period=3600))
    async def publish(flow):
        await flow.wait_for("done", await flow.run("part", record.send, flow.session))

    sent = publish.options(after=record.send(app.engine) if has_after else None).send(app.engine)
    app.drain()

    assert state_of(app, sent) == "succeeded"


def test_waiting_for_a_dead_letter_of_its_group_does_not_block_the_retry_of_both(each_app):
    app = each_app

    @workflow(app, queue="orders", max_attempts=1)
    async def charge(flow):
        await flow.run("charge", failing(app.calls, "charge", OSError()))

    @workflow(app, queue="orders")
    async def ship(flow):
        await flow.wait_for("ended", first, despite_dead=True)
        await flow.wait_for("charged", first)
        app.calls.append("ship")

    first, second = (task.options(group="order").send(app.engine) for task in (charge, ship))
    app.drain()
    assert app.tasks.steps(app.engine, second)[0].finished_at is not None

    app.tasks.retry_all(app.engine, state="dead")
    app.drain()

    assert app.calls == ["charge", "charge", "ship"]


@pytest.mark.parametrize("whom", ["itself", "its group"])
def test_waiting_for_itself_or_its_group_is_a_mistake(each_app, whom):
    app, record = each_app, each_app.recorder(queue="orders")

    @workflow(app, queue="orders")
    async def publish(flow):
        other = await flow.run("other", record.options(group="other").send, flow.session)
        await flow.wait_for("other group", other)
        later = await flow.run("later", record.options(group="publish").send, flow.session)
        with suppress(Exception):
            await flow.wait_for("never", [other, message().ref if whom == "itself" else later])

    sent = publish.send(app.engine)
    app.drain()

    assert (state_of(app, sent), app.tasks.status(app.engine, sent).attempts) == ("dead", 1)
    assert "'never' would never end" in app.reasons("orders")[0]


@pytest.mark.parametrize("ending", ["cancelled", "expired", "deleted", "succeeded"])
def test_a_chain_is_cancelled_with_its_first_call_unless_despite_cancelled(each_app, ending, caplog):
    caplog.set_level("INFO", "qstore.worker")
    app, record, events = each_app, each_app.recorder(), []
    first = record.options(delay=10, expires=5 if ending == "expired" else None).send(app.engine, "first")
    second = record.options(after=first, despite_cancelled=False, despite_dead=True).send(app.engine, "second")
    third = record.options(after=second, queue="reports").send(app.engine, "third")
    anyway = record.options(after=first, despite_cancelled=True).send(app.engine, "anyway")
    free = record.options(after=None).send(app.engine, "free")
    if ending == "cancelled":
        app.tasks.cancel(app.engine, first)
    if ending == "deleted":
        app.tasks.stores.localqueue(app.engine, name="default", clock=app.tasks.clock).delete(first.id)
    app.clock.advance(60)
    app.drain(on_event=lambda event: events.append(event.name))

    is_cancelled = ending != "succeeded"
    assert states(app, second, third) == ["cancelled" if is_cancelled else "succeeded"] * 2
    assert (states(app, anyway, free), events.count("cancelled")) == (["succeeded"] * 2, 2 * is_cancelled)
    assert (app.tasks.status(app.engine, third).attempts, app.rows_of_waiting()) == (not is_cancelled, {})
    assert (f"it has not started, because the call {second.ref} was cancelled" in caplog.text) == is_cancelled


@no_statements
def test_the_new_arguments_are_checked(app):
    with pytest.raises(qstore.InvalidInput, match="despite_cancelled"):
        app.recorder().options(despite_cancelled=0)
    with pytest.raises(qstore.InvalidInput, match="despite_dead"):
        steps.wait_for("done", [], despite_dead="yes")  # type: ignore[arg-type]  # wrong on purpose
    with pytest.raises(qstore.QstoreError, match="wait_for needs a worker"):
        steps.wait_for("done", [])
    with app.sessions() as session, pytest.raises(qstore.InvalidInput, match="time_out"):
        app.tasks.drain(session, time_out=1)


def in_test_session(app, work):
    """Call `work(session, drain)` in a transaction that is rolled back. An async application drains an AsyncSession."""
    if not app.is_async:
        with app.sessions() as session:
            return work(session, lambda **options: app.tasks.drain(session, **options))

    async def run():
        async with app.async_engine() as engine, AsyncSession(engine) as session:
            return await session.run_sync(work, lambda **options: await_only(app.tasks.drain(session, **options)))

    return asyncio.run(run())


def test_drain_waits_for_calls_and_cancels_chains(each_app):
    app, record = each_app, each_app.recorder()

    @workflow(app)
    async def publish(flow):
        await flow.wait_for("done", await flow.run("part", record.options(delay=60).send, flow.session, "part"))
        await flow.run("publish", app.calls.append, "published")
        try:
            await flow.wait_for("chain", "default:2")
        except qstore.CallFailed as error:
            app.calls.append(str(error))

    def test(session, drain):
        first = record.send(session, "first")
        record.options(after=first).send(session, "second")
        publish.send(session)
        app.tasks.cancel(session, first)
        assert (drain(), app.tasks.sent(session)) == (2, [])

    in_test_session(app, test)
    assert app.calls == ["part", "published", "the call default:2 was cancelled"]


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_drain_times_out_the_open_waits_but_not_later_ones(each_app, queue):
    app = each_app
    app.clock.now = time.time()  # on a server, a call of an ordered queue has the time of its sender's machine

    @workflow(app, queue=queue)
    async def remind(flow):
        for name in ("early", "first", "second"):
            try:
                await flow.wait(name, name, 86400)
            except steps.NoSignal:
                await flow.run(f"remind {name}", flow.note, name)

    @workflow(app)
    async def approve(flow):
        await flow.run("signal", app.tasks.signal, flow.session, "early")

    def test(session, drain):
        assert drain(time_out=True) == 0
        remind.send(session)
        approve.send(session)
        assert (drain(time_out=True), notes_in(session)) == (1, ["first"])
        assert (drain(), notes_in(session)) == (0, ["first"])
        assert (drain(time_out=True), notes_in(session)) == (1, ["first", "second"])

    in_test_session(app, test)
