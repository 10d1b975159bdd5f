"""A call is dead if an error leaves the task after a step has finished after that error."""

import asyncio
from contextlib import suppress

import pytest

import qstore
from qstore.calls.steps import Checkpoint, Kind, Steps
from qstore.calls.steps.cleanups import fatal_cleanup
from tests.support.application import BOTH_KINDS
from tests.support.workflows import drain_in, failing, in_session, pass_sleeps, state_of, step_with, workflow
from tests.tasks.defining import locked
from tests.tasks.kinds import mysql_in_ci

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async postgresql")]


def order(app, *, ending="raise", in_step=True, **options):
    """Return a workflow that charges and ships. Shipping fails once, and the handler refunds."""
    ship = failing(app.calls, "ship", OSError("no carrier"))

    @workflow(app, **options)
    async def fulfil(flow):
        await flow.run("charge", app.calls.append, "charge")
        try:
            await flow.run("ship", ship) if in_step else ship()
        except OSError as error:
            await flow.run("refund", app.calls.append, "refund")
            match ending:
                case "from":
                    raise LookupError from error
                case "from None":
                    raise LookupError from None
                case "another":
                    raise LookupError  # noqa: B904  as users write it
                case "group":
                    raise ExceptionGroup("failed", [error]) from None
                case "Retry":
                    raise qstore.Retry(0) from error
            raise

    return fulfil


def cleanup_of(app, call):
    with app.sessions() as session:
        return fatal_cleanup(Steps(app.tasks.call_stores(session)).of_call(call.queue, call.id))


@pytest.mark.parametrize("in_step", [True, False])
@pytest.mark.parametrize("ending", ["raise", "from", "from None", "another", "group"])
def test_a_refunded_order_is_not_shipped(each_app, ending, in_step):
    app = each_app
    call = order(app, ending=ending, in_step=in_step).send(app.engine)
    app.drain()

    status = app.tasks.status(app.engine, call)
    assert app.calls == ["charge", "ship", "refund"]
    assert status.state == "dead"
    assert status.attempts == 1
    assert "the step 'refund' has finished" in status.error
    assert "steps.options(max_attempts=" in status.error
    assert "from_step" not in status.error
    assert cleanup_of(app, call) == "refund"


@pytest.mark.parametrize("each_app", ["sqlite", "async sqlite"], indirect=True)
def test_a_step_in_finally_or_in_an_inner_handler_is_a_cleanup(each_app):
    app = each_app

    @workflow(app)
    async def rent(flow):
        try:
            await flow.run("use", failing(app.calls, "use", OSError()))
        finally:
            try:
                await flow.run("return", failing(app.calls, "return", KeyError()))
            except KeyError:
                await flow.run("destroy", app.calls.append, "destroy")

    call = rent.send(app.engine)
    app.drain()

    assert app.calls == ["use", "return", "destroy"]
    assert cleanup_of(app, call) == "destroy"


@pytest.mark.parametrize("in_step", [True, False])
def test_a_cleanup_in_an_asyncio_task_of_its_own_counts(app, in_step):
    app.is_async = True
    ship = failing(app.calls, "ship", OSError())

    @workflow(app)
    async def fulfil(flow):
        try:
            await flow.run("ship", ship) if in_step else ship()
        except OSError:
            await asyncio.shield(flow.run("refund", app.calls.append, "refund"))
            raise

    call = fulfil.send(app.engine)
    app.drain()

    assert app.calls == ["ship", "refund"]
    assert state_of(app, call) == "dead"


@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("in_step", [True, False])
def test_a_redrive_does_not_pass_the_cleanup_but_a_retry_from_a_step_does(each_app, in_step, queue):
    app = each_app
    call = order(app, in_step=in_step, queue=queue).send(app.engine)
    app.drain()

    for _ in range(2):
        app.queue(queue).redrive()
        app.drain()
    assert app.calls == ["charge", "ship", "refund"]
    assert "OSError: no carrier. The call is not retried" in app.tasks.status(app.engine, call).error

    app.tasks.retry(app.engine, call, from_step="charge")
    app.drain()
    assert app.calls[3:] == ["charge", "ship"]
    assert state_of(app, call) == "succeeded"


def test_the_cleanup_is_recorded_if_the_error_is_final_anyway(each_app):
    app = each_app
    call = order(app, max_attempts=1).send(app.engine)
    app.drain()

    assert app.tasks.status(app.engine, call).error == "OSError: no carrier"
    assert cleanup_of(app, call) == "refund"


@pytest.mark.parametrize(("max_attempts", "state"), [(2, "succeeded"), (1, "dead")])
def test_a_retry_that_the_task_asks_for_passes_the_cleanup(each_app, max_attempts, state):
    app = each_app
    call = order(app, ending="Retry", max_attempts=max_attempts).send(app.engine)
    app.drain()

    assert state_of(app, call) == state
    assert cleanup_of(app, call) is None


@pytest.mark.parametrize("retry_on", [Exception, ()])
def test_an_outage_after_a_cleanup_is_retried(each_app, retry_on):
    app = each_app
    connect = failing(app.calls, "connect", locked())

    @workflow(app, retry_on=retry_on)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", OSError()))
        except OSError:
            await flow.run("invoice", app.calls.append, "invoice")
            connect()

    call = pay.send(app.engine)
    pass_sleeps(app)

    assert app.calls == ["card", "invoice", "connect", "connect"]
    assert state_of(app, call) == "succeeded"


@pytest.mark.parametrize(("in_step", "in_block"), [(True, True), (True, False), (False, False)])
def test_another_error_after_a_fallback_is_retried_and_keeps_the_fallback(each_app, in_step, in_block):
    app = each_app
    send_mail = failing(app.calls, "mail", OSError())

    @workflow(app)
    async def pay(flow):
        async def mail():
            await flow.run("mail", send_mail) if in_step else send_mail()

        try:
            await flow.run("card", failing(app.calls, "card", OSError()))
        except OSError:
            await flow.run("invoice", app.calls.append, "invoice")
            if in_block:
                await mail()
        if not in_block:
            await mail()

    call = pay.send(app.engine)
    app.drain()

    assert app.calls == ["card", "invoice", "mail", "mail"]
    assert state_of(app, call) == "succeeded"


def test_a_group_is_retried_until_only_errors_with_a_cleanup_are_left(each_app):
    app = each_app

    @workflow(app)
    async def mail(flow):
        errors = []
        for name in "abc":
            try:
                await flow.run(name, failing(app.calls, name, OSError()))
            except OSError as error:
                errors.append(error)
                if name == "c":
                    await flow.run("letter", int)
        raise ExceptionGroup("mails", errors)

    call = mail.send(app.engine)
    app.drain()

    assert "".join(app.calls) == "abcab"
    assert cleanup_of(app, call) == "letter"


def test_a_handler_without_a_finished_step_is_no_cleanup(each_app):
    app = each_app

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", OSError()))
        except OSError:
            await flow.sleep("pause", 60)
            raise

    call = pay.send(app.engine)
    pass_sleeps(app)

    assert state_of(app, call) == "succeeded"


def trip(app, **options):
    @workflow(app, **options)
    async def book(flow):
        await step_with(flow, undo=lambda _: app.calls.append("cancel flight"))("flight", int)
        try:
            await flow.run("hotel", failing(app.calls, "hotel", OSError()))
        except OSError:
            await flow.run("alert", app.calls.append, "alert")
            raise

    return book.send(app.engine)


def test_an_alert_starts_no_undo_until_the_call_is_cancelled(each_app):
    app = each_app
    call = trip(app)
    app.drain()
    assert app.calls == ["hotel", "alert"]
    assert state_of(app, call) == "dead"

    app.tasks.cancel(app.engine, call)
    app.drain()
    assert app.calls == ["hotel", "alert", "cancel flight"]
    assert state_of(app, call) == "cancelled"


def test_an_error_that_is_final_anyway_starts_the_undos(each_app):
    trip(each_app, max_attempts=1)
    each_app.drain()
    assert each_app.calls == ["hotel", "alert", "cancel flight"]


def test_a_second_drain_in_a_test_does_not_pass_the_cleanup(each_app):
    app = each_app
    order(app).send(app.engine)

    def drain_twice(session):
        with suppress(OSError):
            drain_in(app, session)
        with pytest.raises(qstore.Reject, match="the step 'refund' has finished"):
            drain_in(app, session)

    in_session(app, drain_twice)
    assert app.calls == ["charge", "ship", "refund"]


OLD_ROWS: dict[str, tuple[Kind, str | None]] = {
    "charge": ("step", "{}"),
    "refund": ("step", "{}"),
    "pause": ("sleep", None),
    "handled": ("forgotten error", '{"is_handled": true}'),
    "of 0.4.0": ("forgotten error", "{}"),
    "collected": ("forgotten error", '{"is_handled": false}'),
    "kept": ("error", '{"is_handled": true}'),
    "undoing": ("undoable", '"OSError"'),
}


@pytest.mark.parametrize(
    ("names", "cleanup"),
    [
        (["charge", "handled", "refund"], "refund"),
        (["charge", "of 0.4.0", "refund"], "refund"),
        (["charge", "refund", "handled"], "refund"),  # the step has failed again in a later attempt
        (["charge", "handled", "pause"], None),
        (["charge", "collected", "refund"], None),
        (["charge", "kept", "refund"], None),
        (["undoing", "charge", "handled", "refund"], None),
    ],
)
def test_the_cleanup_of_a_call_that_has_died_under_an_earlier_release(names, cleanup):
    rows = [Checkpoint(name, *OLD_ROWS[name], started_at=start) for start, name in enumerate(names)]
    assert fatal_cleanup(rows) == cleanup


def give_up():
    raise LookupError("no carrier")


@pytest.mark.parametrize("in_step", [True, False])
def test_a_raise_in_a_helper_ends_the_call_like_a_raise_in_the_block(each_app, in_step):
    app = each_app
    ship = failing(app.calls, "ship", OSError())

    @workflow(app)
    async def fulfil(flow):
        app.calls.append("run")
        try:
            await flow.run("ship", ship) if in_step else ship()
        except OSError:
            await flow.run("refund", app.calls.append, "refund")
            give_up()

    call = fulfil.send(app.engine)
    app.drain()

    assert app.calls == ["run", "ship", "refund"]
    assert cleanup_of(app, call) == "refund"


def newsletter(app, ending):
    """Return a workflow that goes on after its first mail has failed, and raises that error at the end."""

    @workflow(app)
    async def send_mails(flow):
        errors = []
        for reader, failures in (("ada", 1), ("bob", 0)):
            try:
                await flow.run(reader, failing(app.calls, reader, OSError("refused"), failures))
            except OSError as error:
                errors.append(error)
        if errors and ending == "from":
            raise LookupError from errors[0]
        if errors:
            raise ExceptionGroup("mails", errors) if ending == "group" else errors[0]

    return send_mails


@mysql_in_ci("each_app")
@pytest.mark.parametrize("ending", ["raise", "from"])
def test_a_step_after_the_block_is_a_cleanup_too_but_the_failed_steps_can_be_retried(each_app, ending):
    app = each_app
    call = newsletter(app, ending).send(app.engine)
    app.drain()

    assert app.calls == ["ada", "bob"]
    [reason] = app.reasons()
    assert "failed_steps=True" in reason
    assert "ExceptionGroup" in reason
    assert not app.tasks.retry(app.engine, call)

    assert app.tasks.retry(app.engine, call, failed_steps=True)
    app.drain()
    assert app.calls == ["ada", "bob", "ada"]
    assert state_of(app, call) == "succeeded"


def test_a_group_of_the_errors_is_retried(app):
    call = newsletter(app, "group").send(app.engine)
    app.drain()
    assert app.calls == ["ada", "bob", "ada"]
    assert state_of(app, call) == "succeeded"
