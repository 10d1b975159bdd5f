"""A call is dead if it has missed a signal, or if a renamed wait would lose the signal that the call has got."""

import pytest

from qstore import Reject, steps
from qstore.calls.steps import signals
from tests.support.workflows import state_of, workflow
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

DAY = 86_400

MISSED = "has missed a signal 'approved'"


def approvals(app, *, pause=0):
    """Send a workflow that waits three times for `approved`, and sleeps after its first wait."""

    @workflow(app)
    async def release(flow):
        for number in range(3):
            value = await flow.wait(f"approval {number}", "approved", 60 * DAY)
            await flow.run(f"note {number}", app.calls.append, value)
            if number == 0:
                await flow.sleep("pause", pause)

    return release.send(app.engine)


def approve(app, *names):
    return [app.tasks.signal(app.engine, "approved", name) for name in names]


def error_of(app, call):
    return app.tasks.status(app.engine, call).error


@mysql_in_ci("each_app")
def test_a_call_is_dead_at_its_next_wait_until_the_missed_signal_is_sent_again(each_app):
    app = each_app
    call = approvals(app)
    app.drain()
    assert approve(app, "ada", "bob", "eve") == [True, True, False]
    app.drain()

    assert app.calls == ["ada", "bob"]
    assert state_of(app, call) == "dead"
    assert MISSED in error_of(app, call)
    assert "Send the first missed signal again, unless one is waiting, and retry the call" in error_of(app, call)

    app.tasks.retry(app.engine, call)
    app.drain()
    assert state_of(app, call) == "dead"

    assert approve(app, "eve") == [True]
    app.tasks.retry(app.engine, call)
    app.drain()
    assert app.calls == ["ada", "bob", "eve"]
    assert state_of(app, call) == "succeeded"


@pytest.mark.exhaustive_if(app="postgresql")
@pytest.mark.parametrize("meanwhile", ["later signal", "lasting flag", "expiry"])
def test_nothing_hides_the_loss_from_the_calls_that_have_received_the_marked_signal(app, meanwhile):
    first = approvals(app, pause=30 * DAY)
    second = app.tasks["release"].send(app.engine)
    approve(app, "ada", "bob")
    app.drain()
    if meanwhile != "expiry":
        assert app.tasks.signal(app.engine, "approved", "eve", keep=60 * DAY if meanwhile == "lasting flag" else None)
    app.clock.advance(29 * DAY)
    app.drain()
    app.clock.advance(2 * DAY)
    app.drain()

    assert app.calls == ["ada", "ada"]
    assert MISSED in error_of(app, first)
    assert MISSED in error_of(app, second)


@pytest.mark.exhaustive_if(app="postgresql")
def test_a_dropped_duplicate_is_no_loss(app):
    call = approvals(app)
    assert approve(app, {"a": 1, "b": 2}, {"b": 2, "a": 1}) == [True, False]
    app.drain()
    assert state_of(app, call) == "queued"


@pytest.mark.exhaustive_if(app="postgresql")
def test_a_call_that_is_sent_after_the_receipt_has_missed_nothing(app):
    approvals(app)
    approve(app, "ada", "bob")
    app.drain()
    later = app.tasks["release"].send(app.engine)
    for name in ("eve", "joe", "kim"):
        app.drain()
        approve(app, name)
    app.drain()
    assert state_of(app, later) == "succeeded"


@pytest.mark.exhaustive_if(app="postgresql")
def test_a_retry_from_the_first_wait_begins_without_the_loss(app):
    call = approvals(app)
    approve(app, "ada", "bob")
    app.drain()
    approve(app, "eve")
    app.tasks.retry(app.engine, call, from_step="approval 0")
    app.drain()

    assert app.calls == ["ada", "eve"]
    assert state_of(app, call) == "queued"


@mysql_in_ci("app")
def test_a_signal_that_is_dropped_while_a_call_receives_the_previous_one_is_missed(app, monkeypatch):
    counts_for = signals.Signals.counts_for

    def drop_a_signal_first(*arguments):
        monkeypatch.setattr(signals.Signals, "counts_for", counts_for)
        assert approve(app, "bob") == [False]
        return counts_for(*arguments)

    call = approvals(app)
    approve(app, "ada")
    monkeypatch.setattr(signals.Signals, "counts_for", drop_a_signal_first)
    app.drain()

    assert MISSED in error_of(app, call)


def test_tasks_drain_raises_the_loss_and_goes_on_after_the_signal(app):
    approvals(app)
    approve(app, "ada", "bob")
    with app.sessions() as session:
        with pytest.raises(Reject, match=MISSED):
            app.tasks.drain(session)
        app.tasks.signal(session, "approved", "bob")
        app.tasks.drain(session)

    assert app.calls == ["ada", "bob"]


def deploy(app, wait, **options):
    """Return a release whose task `fulfil` waits for the signal `paid` under this name."""
    release = app.next_release()

    @workflow(release, **options)
    async def fulfil(flow):
        try:
            await flow.wait(wait, "paid", 30 * DAY)
        except steps.NoSignal:
            await flow.run("cancel", app.calls.append, "cancelled as unpaid")
        else:
            await flow.run("ship", app.calls.append, "shipped")

    return release


def paid_order(app, old):
    call = old.tasks["fulfil"].send(app.engine)
    old.drain()
    app.tasks.signal(app.engine, "paid", 4711)
    return call


def pass_timeout(release):
    """The signal expires long before the timeout."""
    release.drain()
    for _ in range(2):
        release.clock.advance(16 * DAY)
        release.drain()


@mysql_in_ci("each_app")
@pytest.mark.parametrize("is_listed", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_a_renamed_wait_is_stopped_at_its_timeout_and_goes_on_under_the_old_code(each_app, is_listed, monkeypatch):
    app = each_app
    if not is_listed:
        monkeypatch.setattr(signals, "MOST_WAITS", 0)
    old = deploy(app, "wait")
    new = deploy(app, "payment")
    call = paid_order(app, old)
    new.drain()
    assert state_of(app, call) == "queued"

    pass_timeout(new)
    assert app.calls == []
    assert state_of(app, call) == "dead"
    assert "the wait 'payment' has timed out" in error_of(app, call)
    assert "has got the signal 'paid' in the wait 'wait'" in error_of(app, call)

    app.tasks.retry(app.engine, call)
    old.drain()
    assert app.calls == ["shipped"]


@pytest.mark.exhaustive_if(app="postgresql")
def test_a_renamed_wait_times_out_without_strict_replay(app):
    paid_order(app, deploy(app, "wait"))
    pass_timeout(deploy(app, "payment", strict_replay=False))
    assert app.calls == ["cancelled as unpaid"]


def test_tasks_drain_stops_a_renamed_wait_too(app):
    paid_order(app, deploy(app, "wait"))
    new = deploy(app, "payment")
    with app.sessions() as session, pytest.raises(Reject, match="which this run has skipped"):
        new.tasks.drain(session, time_out=True)


@pytest.mark.exhaustive_if(app="postgresql")
def test_a_loop_over_the_open_signatures_gets_each_signal(app):
    unsigned = ["ada", "bob", "eve"]

    @workflow(app)
    async def sign(flow):
        for name in list(unsigned):
            await flow.wait(f"signature of {name}", "signed", DAY)

    call = sign.send(app.engine)
    app.drain()
    while unsigned:
        app.tasks.signal(app.engine, "signed", unsigned.pop(0))
        app.drain()

    assert state_of(app, call) == "succeeded"
