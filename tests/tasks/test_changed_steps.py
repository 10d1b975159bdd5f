"""A call with stored steps meets changed code: `strict_replay`, and results that no longer fit."""

import asyncio
from contextlib import suppress

import pytest
from pydantic import BaseModel

import qstore
from qstore import steps
from qstore.worker.outcomes import Interrupted
from tests.support.application import new_base
from tests.support.marks import MYSQL
from tests.support.workflows import drain_in, failing, in_session, pass_sleeps, state_of, step_with, workflow
from tests.tasks.kinds import kinds_of

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(app="postgresql")]

everywhere = pytest.mark.parametrize("each_app", [*kinds_of("each_app", is_in_ci=True), MYSQL], indirect=True)


def send_strict(app, body):
    return workflow(app, max_attempts=1)(body).send(app.engine)


def error_of(app, call):
    return app.tasks.status(app.engine, call).error


def deploy(app, names, **options):
    """Return a release whose task `order` has these steps, with undos. A name that begins with `nap` is a sleep."""
    release = app.next_release()

    @workflow(release, **options)
    async def order(flow):
        for name in names.split():
            if name.startswith("nap"):
                await flow.sleep(name, 60)
            else:
                await step_with(flow, undo=lambda _: app.calls.append("undo"))(name, app.calls.append, name)

    return release


def begin_order(release):
    call = release.tasks["order"].send(release.engine)
    release.drain()
    return call


@everywhere
def test_a_renamed_step_is_stopped_before_its_effect_and_goes_on_under_the_old_code(each_app):
    app = each_app
    old = deploy(app, "reserve charge nap ship")
    call = begin_order(old)

    pass_sleeps(deploy(app, "reserve pay nap ship"))

    assert app.calls == ["reserve", "charge"]
    assert state_of(app, call) == "dead"
    assert app.tasks.status(app.engine, call).attempts == 1
    assert "the step 'pay' is new to this call, but an earlier run went on to 'charge'" in error_of(app, call)
    assert "the code has changed" in error_of(app, call)
    assert "retry the call in a worker whose task has strict_replay=False" in error_of(app, call)

    app.tasks.retry(app.engine, call)
    old.drain()

    assert app.calls == ["reserve", "charge", "ship"]
    assert state_of(app, call) == "succeeded"


@pytest.mark.parametrize(
    ("names", "state", "new_effects"),
    [
        ("new a b nap", "dead", []),
        ("a new b nap", "dead", []),
        ("a nap2 b nap", "dead", []),
        ("a nap new", "succeeded", ["new"]),  # the sleep leads back to the earlier path
        ("a b nap new", "succeeded", ["new"]),
        ("b a nap new", "succeeded", ["new"]),
        ("a b nap2", "succeeded", []),
    ],
)
def test_only_a_new_step_in_the_place_of_a_stored_step_is_stopped(app, names, state, new_effects):
    call = begin_order(deploy(app, "a b nap"))
    pass_sleeps(deploy(app, names), 2)
    assert state_of(app, call) == state
    assert app.calls == ["a", "b", *new_effects]


@pytest.mark.parametrize(
    ("names", "state", "new_effects"), [("a renamed nap", "dead", []), ("a b nap c", "succeeded", ["c"])]
)
def test_the_option_also_protects_a_call_that_was_asleep_when_it_was_turned_on(app, names, state, new_effects):
    call = begin_order(deploy(app, "a b nap", strict_replay=False))
    pass_sleeps(deploy(app, names))
    assert state_of(app, call) == state
    assert app.calls == ["a", "b", *new_effects]


def test_a_step_before_a_sleep_can_depend_on_its_own_effect(each_app):
    app = each_app

    async def order(flow):
        if "charge" not in app.calls:
            await flow.run("charge", app.calls.append, "charge")
        await flow.sleep("time to cancel", 60)
        await flow.run("ship", app.calls.append, "ship")

    call = send_strict(app, order)
    pass_sleeps(app)

    assert app.calls == ["charge", "ship"]
    assert state_of(app, call) == "succeeded"


def test_a_cleanup_that_sleeps_does_not_stop_the_next_run(app):
    connect = failing([], "connect", OSError())

    async def order(flow):
        try:
            connect()
        except OSError:
            await flow.run("alert", flow.note, "alert")
            await flow.sleep("pause", 60)
        await flow.run("charge", flow.note, "charge")

    send_strict(app, order)
    pass_sleeps(app)

    assert app.notes() == ["alert", "charge"]


@pytest.mark.parametrize("each_app", ["async sqlite"], indirect=True)
def test_a_shielded_cleanup_does_not_stop_the_retry(each_app):
    connect = failing([], "connect", OSError())

    @workflow(each_app)
    async def order(flow):
        try:
            connect()
        except OSError:
            await asyncio.shield(flow.run("cleanup", flow.note, "cleanup"))
            raise qstore.Retry(0) from None
        await flow.run("charge", flow.note, "charge")

    begin_order(each_app)
    assert each_app.notes() == ["cleanup", "charge"]


def test_a_renamed_step_is_stopped_although_an_earlier_run_had_a_cleanup_before_it(app):
    connect = failing([], "connect", OSError())

    async def order(flow):
        try:
            connect()
        except OSError:
            await flow.run("alert", int)
        await flow.run("pay" if app.calls else "charge", app.calls.append, "charge")
        await flow.sleep("nap", 60)

    send_strict(app, order)
    pass_sleeps(app)
    assert app.calls == ["charge"]


def test_a_renamed_fallback_is_stopped_although_the_task_wraps_the_error_of_the_step(app):
    async def by_card(flow):
        try:
            await flow.run("card", failing([], "card", OSError()))
        except OSError as error:
            raise LookupError from error

    async def order(flow):
        try:
            await by_card(flow)
        except LookupError:
            await flow.run("bill" if app.calls else "invoice", app.calls.append, "invoice")
        await flow.sleep("nap", 60)

    send_strict(app, order)
    pass_sleeps(app)
    assert app.calls == ["invoice"]


def test_a_renamed_step_runs_once_the_option_is_off(app):
    begin_order(deploy(app, "charge nap"))
    pass_sleeps(deploy(app, "pay nap", strict_replay=False))
    assert app.calls == ["charge", "pay"]


@pytest.mark.parametrize("renamed", ["card", "invoice", "remind"])
def test_a_renamed_failed_step_or_fallback_is_stopped_even_if_the_task_catches_that(app, renamed):
    names = {name: name for name in ("card", "invoice", "remind")}

    async def order(flow):
        try:
            await flow.run(names["card"], failing(app.calls, "card", OSError()))
        except OSError, qstore.Reject:
            await flow.run(names["invoice"], app.calls.append, "invoice")
        try:
            await flow.wait("payment", "paid", 0)
        except steps.NoSignal:
            await flow.run(names["remind"], app.calls.append, "remind")
        await flow.sleep("nap", 60)

    call = send_strict(app, order)
    app.drain()
    names[renamed] = "new"
    pass_sleeps(app)

    assert app.calls == ["card", "invoice", "remind"]
    assert f"went on to '{renamed}'" in error_of(app, call)


@pytest.mark.parametrize("was_strict", [True, False])
def test_the_cleanup_after_an_error_between_steps_does_not_stop_the_retry(app, was_strict):
    connect = failing([], "connect", OSError())

    async def order(flow):
        try:
            connect()
        except OSError:
            await flow.run("cleanup", flow.note, "cleanup")
            raise qstore.Retry from None
        await flow.run("charge", flow.note, "charge")

    call = workflow(app, strict_replay=was_strict, max_attempts=1)(order).send(app.engine)
    app.drain()
    release = app.next_release()
    workflow(release)(order)
    app.tasks.retry(app.engine, call)
    release.drain()

    assert app.notes() == ["cleanup", "charge"]


def test_the_fallback_of_a_wait_in_a_cleanup_does_not_stop_the_retry(app):
    connect = failing([], "connect", OSError())

    async def order(flow):
        try:
            connect()
        except OSError:
            try:
                await flow.wait("repair", "repaired", 0)
            except steps.NoSignal:
                await flow.run("alert", flow.note, "alert")
            raise qstore.Retry(0) from None
        await flow.run("charge", flow.note, "charge")

    workflow(app)(order).send(app.engine)
    app.drain()

    assert app.notes() == ["alert", "charge"]


def test_a_cleanup_can_begin_in_the_middle_of_a_replay(app):
    def connect():
        if app.calls:
            raise OSError

    async def order(flow):
        try:
            connect()
            await flow.run("charge", app.calls.append, "charge")
            await flow.sleep("nap", 60)
        except OSError:
            await flow.run("alert", app.calls.append, "alert")
            raise

    send_strict(app, order)
    pass_sleeps(app)

    assert app.calls == ["charge", "alert"]


@pytest.mark.parametrize("has_step_between", [True, False])
def test_a_step_that_an_operator_repeats_can_lead_to_other_steps(app, has_step_between):
    async def order(flow):
        mail = "apology"
        with suppress(OSError):
            await flow.run("charge", failing(app.calls, "charge", OSError()))
            mail = "receipt"
        if has_step_between:
            await flow.run("audit", int)
        await flow.run(mail, app.calls.append, mail)
        raise qstore.Reject("the end")

    call = send_strict(app, order)
    app.drain()
    app.tasks.retry(app.engine, call, failed_steps=True)
    app.drain()
    app.tasks.retry(app.engine, call, from_step="charge")  # the steps of the first run are older, and stay
    app.drain()

    assert app.calls == ["charge", "apology", "charge", "receipt", "charge", "receipt"]


def test_tasks_drain_stops_a_path_that_depends_on_a_value_from_outside(app):
    async def order(flow):
        await flow.run(f"charge {len(app.calls)}", app.calls.append, "charge")
        await flow.wait("approval", "approved", 60)

    send_strict(app, order)
    with app.sessions() as session:
        app.tasks.drain(session)
        app.tasks.signal(session, "approved")
        with pytest.raises(qstore.Reject, match=r"'charge 1' is new .* 'charge 0'"):
            app.tasks.drain(session)
    assert app.calls == ["charge"]


def send_invoices(app, error, *, reads_in_step=False):
    """Send a workflow that loops over the unsent invoices. The second and the third each fail once."""
    unsent = [1, 2, 3, 4]

    def send(number):
        failing(app.calls, number, error, times=number in (2, 3))()
        unsent.remove(number)

    @workflow(app)
    async def invoices(flow):
        for number in await flow.run("unsent", unsent.copy) if reads_in_step else unsent.copy():
            await flow.run(f"invoice {number}", send, number)

    return invoices.send(app.engine)


def test_a_loop_over_the_unsent_invoices_survives_errors(each_app):
    call = send_invoices(each_app, OSError)
    each_app.drain()

    assert each_app.calls == [1, 2, 2, 3, 3, 4]
    assert state_of(each_app, call) == "succeeded"


def test_a_loop_over_the_unsent_invoices_survives_errors_in_a_test(each_app):
    send_invoices(each_app, OSError)

    def drain(session):
        for _ in range(2):
            with pytest.raises(OSError):  # noqa: PT011  it has no text
                drain_in(each_app, session)
        return drain_in(each_app, session)

    assert in_session(each_app, drain) == 1
    assert each_app.calls == [1, 2, 2, 3, 3, 4]


def test_a_shutdown_stops_a_loop_over_the_unsent_invoices_and_the_error_names_the_remedy(each_app):
    call = send_invoices(each_app, Interrupted)
    each_app.drain()

    assert each_app.calls == [1, 2]
    assert "a loop over the unfinished rows does when a shutdown interrupts it" in error_of(each_app, call)
    assert "the ids in a step" in error_of(each_app, call)


def test_a_loop_that_reads_its_invoices_in_a_step_survives_a_shutdown(each_app):
    call = send_invoices(each_app, Interrupted, reads_in_step=True)
    each_app.drain()

    assert state_of(each_app, call) == "succeeded"


def test_strict_replay_is_the_default_and_must_be_a_bool():
    assert qstore.Tasks(new_base()).task(lambda: None, name="plain").strict_replay
    tasks = qstore.Tasks(new_base(), defaults={"strict_replay": False})
    assert not tasks.task(lambda: None, name="lenient").strict_replay
    assert tasks.task(lambda: None, name="strict", strict_replay=True).strict_replay
    with pytest.raises(qstore.InvalidInput, match="strict_replay: expected bool"):
        qstore.Tasks(new_base(), defaults={"strict_replay": "yes"})


class Receipt(BaseModel):
    cents: int = 100


class ReceiptWithCurrency(Receipt):
    currency: str


@everywhere
@pytest.mark.parametrize("strict_replay", [False, True])
def test_the_error_for_a_result_that_no_longer_fits_names_its_step_and_the_remedy(each_app, strict_replay):
    app = each_app
    model: type[Receipt] = Receipt

    @workflow(app, max_attempts=2, strict_replay=strict_replay)
    async def order(flow):
        await flow.run("charge", model)
        await flow.sleep("nap", 60)

    call = begin_order(app)
    model = ReceiptWithCurrency
    pass_sleeps(app)

    assert app.tasks.status(app.engine, call).attempts == 2
    assert "InvalidInput: the stored result of the step 'charge'" in error_of(app, call)
    assert "return: currency: Field required" in error_of(app, call)
    assert "a default for a new field" in error_of(app, call)
    assert app.tasks.steps(app.engine, call)[0].result == {"cents": 100}
