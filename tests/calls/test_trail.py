"""`tasks.steps`: the steps of a call while it runs, and the trail that it leaves."""

import asyncio
from contextlib import suppress

import pytest
from sqlalchemy.exc import IntegrityError

from qstore import Reject, steps
from tests.support.application import BOTH_KINDS
from tests.support.workflows import failing, pass_sleeps, workflow

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async postgresql")]


def listed(app, call, bind=None):
    """Return the fields of each record, and whether it has lasted a minute. None if it has not ended."""
    return [
        (each.name, each.kind, each.finished_at and each.duration.total_seconds() >= 59, each.result, each.error)
        for each in app.tasks.steps(bind or app.engine, call)
    ]


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_call_lists_its_steps_in_order_and_keeps_them_without_results(each_app, queue):
    app = each_app

    @workflow(app, queue=queue)
    async def refund(flow):
        await flow.run("z ticket", lambda: {"id": "T-17"})
        with suppress(OSError):
            await flow.run("y mail", failing(app.calls, "mail", OSError("no server")))
        await flow.sleep("x pause", 60)
        await flow.wait("w approval", "approved", 3600)
        with suppress(steps.NoSignal):
            await flow.wait("v thanks", "thanks", 60)
        with suppress(KeyError):
            await flow.run("u last", {}.__getitem__, "key")

    sent = refund.send(app.engine)
    assert listed(app, sent) == []
    app.drain()
    ticket, mail = (
        ("z ticket", "step", False, {"id": "T-17"}, None),
        ("y mail", "step", False, None, "OSError: no server"),
    )
    assert listed(app, sent) == [ticket, mail, ("x pause", "sleep", None, None, None)]
    pass_sleeps(app, 2)
    assert listed(app, sent)[2:] == [("x pause", "sleep", True, None, None), ("w approval", "wait", None, None, None)]
    app.tasks.signal(app.engine, "approved", "ada")
    assert listed(app, sent)[3] == ("w approval", "wait", True, "ada", None)
    pass_sleeps(app)

    assert listed(app, sent) == [
        ("z ticket", "step", False, None, None),
        mail,
        ("x pause", "sleep", True, None, None),
        ("w approval", "wait", True, None, None),
        ("v thanks", "wait", True, None, "NoSignal: the signal has not come before the timeout"),
        ("u last", "step", False, None, "KeyError: 'key'"),
    ]
    assert (app.stored_keys(), app.rows_of_waiting()) == ([f"qstore:trail:{sent.ref}"], {"signals": 1})
    app.clock.advance(86401)
    assert listed(app, sent) == listed(app, "default:99") == listed(app, "nonsense") == []


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)  # on PostgreSQL, the host's clock times a step
def test_a_step_has_its_own_duration(app):
    @workflow(app)
    async def work(flow):
        await flow.run("slow", app.clock.advance, 7)
        app.clock.advance(3)
        await flow.run("quick", app.clock.advance, 1)

    sent, began = work.send(app.engine), app.clock()
    app.drain()

    times = [time for each in app.tasks.steps(app.engine, sent) for time in (each.started_at, each.finished_at)]
    assert [time.timestamp() - began for time in times] == pytest.approx([0, 7, 10, 11], abs=0.001)


def test_a_cancelled_call_keeps_its_last_100_records(each_app):
    app = each_app

    @workflow(app)
    async def work(flow):
        for number in range(101):
            await flow.run(str(number), str, "secret")
        await flow.wait("approval", "approved", 3600)

    async def names():
        async with app.async_engine() as engine:
            return [each.name for each in await app.tasks.steps(engine, sent.ref)]

    sent = work.send(app.engine)
    app.drain()
    assert len(listed(app, sent)) == 102
    app.tasks.cancel(app.engine, sent)

    assert asyncio.run(names()) == [*map(str, range(2, 101)), "approval"]
    assert listed(app, sent)[-1] == ("approval", "wait", False, None, None)
    assert b"secret" not in app.tasks.localkv(app.engine).get(f"qstore:trail:{sent.ref}")


@pytest.mark.parametrize(
    ("history", "keep_result", "seconds"), [(None, None, 0), (600, None, 600), (None, 900, 900), (900, 600, 900)]
)
def test_the_trail_stays_as_long_as_the_call_is_known(each_database, history, keep_result, seconds):
    app = each_database

    @workflow(app, keep_result=keep_result)
    async def work(flow):
        await flow.run("only", int)

    sent = work.send(app.engine)
    app.drain(history=history)
    app.clock.advance(max(0, seconds - 1))
    assert len(listed(app, sent)) == bool(seconds)
    app.clock.advance(2)
    assert app.tasks.localkv(app.engine).get(f"qstore:trail:{sent.ref}") is None


def test_the_error_in_a_record_has_no_values_of_a_statement(each_database):
    app = each_database

    @workflow(app)
    async def work(flow):
        await flow.run("first", flow.note, "secret")
        with suppress(IntegrityError):
            await flow.run("second", flow.note, "secret")

    sent = work.send(app.engine)
    app.drain()

    error = listed(app, sent)[1][-1]
    assert ("IntegrityError" in error, "secret" in error) == (True, False)


def test_drain_leaves_a_trail_in_the_session_of_the_test(each_database):
    app = each_database

    @workflow(app)
    async def work(flow):
        await flow.sleep("pause", 3600)
        await flow.run("book", int)

    with app.sessions() as session:
        sent = work.send(session)
        app.tasks.drain(session)
        assert listed(app, sent, session) == [
            ("pause", "sleep", False, None, None),
            ("book", "step", False, None, None),
        ]


def test_the_trail_of_a_call_that_keeps_no_arguments_has_only_the_types_of_errors(each_app):
    app = each_app

    @workflow(app, keep_arguments=False)
    async def check(flow):
        with suppress(ValueError):
            await flow.run("parse", int, "secret")
        with suppress(Reject):
            await flow.run("check", failing(app.calls, "check", Reject("the card secret is bad")))

    sent = check.send(app.engine)
    app.drain()

    assert listed(app, sent) == [("parse", "step", False, None, "ValueError"), ("check", "step", False, None, "Reject")]
