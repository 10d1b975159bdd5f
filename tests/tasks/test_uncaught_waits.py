"""A plain retry after an uncaught `NoSignal` waits again. After an uncaught `CallFailed`, it is refused."""

import time
from contextlib import suppress

import pytest

import qstore
from qstore import steps
from tests.support.application import BOTH_KINDS, only_sqlite
from tests.support.dashboard_pages import browsing
from tests.support.workflows import failing, pass_sleeps, state_of, step_with, workflow
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


def dead_of_timeout(app, task):
    call = task.send(app.engine)
    pass_sleeps(app)
    assert state_of(app, call) == "dead"
    return call


def explanation(app, call):
    with qstore.open_view(app.engine) as view:
        return view.explain(ref=call.ref)


@mysql_in_ci("each_app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_retry_gets_the_signal_that_has_come_since_the_timeout(each_app, queue):
    app = each_app
    app.clock.now = time.time()  # on a server, a call of an ordered queue has the time of its sender's host

    @workflow(app, queue=queue)
    async def refund(flow):
        await flow.run("ask", app.calls.append, "asked")
        app.calls.append(await flow.wait("approval", "approved", 60))

    call = dead_of_timeout(app, refund)
    app.tasks.signal(app.engine, "approved", "late")

    assert app.tasks.retry(app.engine, call)
    app.drain()

    assert app.calls == ["asked", "late"]
    assert state_of(app, call) == "succeeded"


def test_the_new_wait_has_the_whole_timeout_also_after_an_error_before_it(app):
    @workflow(app)
    async def refund(flow):
        app.calls.append("run")
        if len(app.calls) == 3:  # the first run after the retry
            raise OSError
        await flow.wait("approval", "approved", 60)

    call = dead_of_timeout(app, refund)
    assert "A retry waits again" in explanation(app, call).sentence
    app.tasks.retry(app.engine, call)
    app.drain()
    assert "the signal 'approved'" in app.tasks.status(app.engine, call).waits_for
    pass_sleeps(app)
    assert state_of(app, call) == "dead"


def test_a_caught_timeout_stays(app):
    decline = failing(app.calls, "declined", qstore.Reject("no printer"))

    @workflow(app)
    async def refund(flow):
        try:
            await flow.wait("approval", "approved", 60)
        except steps.NoSignal:
            decline()

    call = dead_of_timeout(app, refund)
    app.tasks.signal(app.engine, "approved")
    assert app.tasks.retry(app.engine, call)
    app.drain()
    assert app.calls == ["declined", "declined"]


@pytest.mark.parametrize("reversal", ["undo", "cleanup"])
def test_no_retry_waits_again_after_an_undo_or_a_cleanup(app, reversal):
    @workflow(app)
    async def book(flow):
        options = {"undo": app.calls.append} if reversal == "undo" else {}
        await step_with(flow, **options)("reserve", lambda: "released")
        try:
            await flow.wait("payment", "paid", 60)
        except steps.NoSignal as error:
            timeout = error
        if reversal == "cleanup":
            await flow.run("release", app.calls.append, "released")
        raise timeout

    call = dead_of_timeout(app, book)
    assert app.calls == ["released"]
    assert not app.tasks.retry(app.engine, call)


def order_with_cancelled_child(app, *, catches=False):
    record = app.recorder(queue="reports")
    finish = failing(app.calls, "finish", qstore.Reject("no printer"))

    @workflow(app)
    async def place(flow):
        await flow.run("reserve", app.calls.append, "reserved")
        child = await flow.run("charge", record.send, flow.session, "charged")
        await flow.run("note", lambda: None)
        with suppress(*[qstore.CallFailed] * catches):
            await flow.wait_for("charged", child)
        if catches:
            finish()

    call = place.send(app.engine)
    app.drain(queues=["default"])
    app.tasks.cancel_all(app.engine, task=record)
    app.drain()
    assert state_of(app, call) == "dead"
    return call


@mysql_in_ci("app")
def test_a_plain_retry_after_a_failed_child_is_refused(app):
    call = order_with_cancelled_child(app)
    assert not app.tasks.retry(app.engine, call)
    assert app.tasks.retry_all(app.engine, state="dead") == 0
    assert explanation(app, call).command == f"retry PLACE {call.ref} --from-step charge"

    assert app.tasks.retry(app.engine, call, from_step="charge")
    while app.drain():
        pass

    assert app.calls == ["reserved", "charged"]
    assert state_of(app, call) == "succeeded"


@only_sqlite
def test_the_main_button_of_the_dashboard_retries_from_the_step_that_has_sent_the_child(app):
    call = order_with_cancelled_child(app)
    with browsing(app.engine) as visit:
        page = visit(f"call?ref={call.ref}")
        assert "so a plain retry changes nothing" in page.text
        assert "A plain retry leaves 1 call dead" in visit("confirm?action=retry&state=dead").text
        visit(visit(page.link("Retry from “charge”")).forms[0], "POST")
    assert [step.name for step in app.tasks.steps(app.engine, call)] == ["reserve"]


@only_sqlite
def test_a_plain_retry_goes_on_if_the_task_has_caught_the_failure_of_its_child(app):
    call = order_with_cancelled_child(app, catches=True)
    assert app.tasks.retry(app.engine, call)
    app.drain()
    assert state_of(app, call) == "succeeded"
