"""A signal outlasts a long sleep, and its first receipt spends it."""

import time

import pytest
from sqlalchemy.orm import Session

from qstore import steps
from qstore.calls.polling import Polls
from qstore.calls.steps import signals
from qstore.calls.steps.receipts import signal_key
from tests.support.application import BOTH_KINDS
from tests.tasks.defining import steps_of
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

DAY = 86_400


def refunds(app, queue="default"):
    """Define a task that sleeps, waits for the signal `approved`, and notes its value."""
    flow = steps_of(app)

    @app.task(atomic=False, queue=queue)
    def refund(session: Session, label: str, sleep: float = 0) -> None:
        flow.sleep("sleep", sleep)
        app.calls.append((label, flow.wait("approval", "approved", 30 * DAY)))

    return refund


@mysql_in_ci("each_app")
@pytest.mark.exhaustive_if(queue="orders", is_early=True)
@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("is_early", [False, True])
def test_a_call_that_is_sent_after_the_receipt_waits_for_a_new_signal(each_app, queue, is_early):
    app = each_app
    app.clock.now = time.time()  # on a server, a send to an ordered queue has the time of this machine
    refund = refunds(app, queue)
    refund.send(app.engine, "January")
    if not is_early:
        app.drain()
    app.tasks.signal(app.engine, "approved", True)
    app.drain()

    february = refund.send(app.engine, "February")
    app.drain()
    assert app.calls == [("January", True)]
    assert "an earlier signal of this name does not count" in app.tasks.status(app.engine, february).waits_for
    assert Polls(app.tasks.call_stores(app.engine)).missed_signals() == []

    assert app.tasks.signal(app.engine, "approved", False)
    app.drain()
    assert app.calls == [("January", True), ("February", False)]


def test_calls_that_were_sent_before_the_receipt_all_get_the_signal(app):
    refund = refunds(app)
    refund.send(app.engine, "waiting")
    refund.send(app.engine, "sleeping", sleep=DAY)
    app.drain()
    refund.send(app.engine, "queued")
    app.tasks.signal(app.engine, "approved", 1)
    app.drain()
    app.clock.advance(DAY + 1)
    app.drain()

    assert sorted(app.calls) == [("queued", 1), ("sleeping", 1), ("waiting", 1)]


@mysql_in_ci("app")
def test_a_signal_outlasts_a_long_sleep_but_counts_for_no_call_after_seven_days(app):
    refund = refunds(app)
    refund.send(app.engine, "asleep", sleep=14 * DAY)
    refund.send(app.engine, "also asleep", sleep=14 * DAY)
    app.drain()
    app.tasks.signal(app.engine, "approved", 1)
    app.clock.advance(8 * DAY)
    refund.send(app.engine, "too late")
    app.drain()
    assert app.calls == []

    app.clock.advance(7 * DAY)
    app.drain()
    app.drain()
    assert sorted(app.calls) == [("also asleep", 1), ("asleep", 1)]
    assert Polls(app.tasks.call_stores(app.engine)).missed_signals() == []

    app.clock.advance(7 * DAY + 3601)
    app.drain()
    assert "signals" not in app.rows_of_waiting()


@mysql_in_ci("app")
def test_a_signal_that_no_call_has_received_is_replaced_after_seven_days(app):
    refund = refunds(app)
    assert app.tasks.signal(app.engine, "approved", "first")
    app.clock.advance(6 * DAY)
    assert not app.tasks.signal(app.engine, "approved", "duplicate")
    app.clock.advance(2 * DAY)
    assert app.tasks.signal(app.engine, "approved", "new")
    refund.send(app.engine, "call")
    app.drain()

    assert app.calls == [("call", "new")]


def test_a_signal_that_no_call_receives_is_deleted_after_a_year(app):
    app.tasks.signal(app.engine, "approved")
    app.clock.advance(367 * DAY)
    app.drain()

    assert app.rows_of_waiting() == {}
    assert app.tasks.localkv(app.engine).get(signal_key("approved")) is None


def test_each_round_of_a_loop_needs_its_own_signal(app):
    @app.task(atomic=False)
    def subscription() -> None:
        for month in ("January", "February", "March"):
            paid = steps.wait(month, "paid", 40 * DAY)
            steps.run(f"deliver in {month}", app.calls.append, paid)

    subscription.send(app.engine)
    app.tasks.signal(app.engine, "paid", 1)
    app.drain()
    assert app.calls == [1]

    assert app.tasks.signal(app.engine, "paid", 2)
    app.drain()
    assert app.calls == [1, 2]

    assert app.tasks.signal(app.engine, "paid", 3)
    assert app.drain() == 1
    assert app.calls == [1, 2, 3]


def test_a_spent_signal_stays_spent_if_the_call_is_woken_just_after_its_expiry(app):
    refund = refunds(app)
    refund.send(app.engine, "January")
    app.tasks.signal(app.engine, "approved", 1)
    app.drain()
    february = refund.send(app.engine, "February")
    app.drain()
    app.clock.advance(7 * DAY + 60)
    app.queue("default").make_due([february.id])
    app.drain()

    assert app.calls == [("January", 1)]


def test_a_retry_from_an_earlier_step_gets_the_signal_again(app):
    @app.task(atomic=False, max_attempts=1)
    def refund() -> None:
        steps.run("check", app.calls.append, "checked")
        app.calls.append(steps.wait("approval", "approved", DAY))
        if len(app.calls) == 2:
            raise OSError("the bank does not answer")

    call = refund.send(app.engine)
    app.tasks.signal(app.engine, "approved", "ada")
    app.drain()
    assert app.tasks.retry(app.engine, call, from_step="check")
    app.drain()

    assert app.calls == ["checked", "ada", "checked", "ada"]


@mysql_in_ci("app")
def test_a_lasting_flag_counts_for_each_call_and_replaces_a_spent_signal(app):
    refund = refunds(app)
    refund.send(app.engine, "first")
    app.tasks.signal(app.engine, "approved", "once")
    app.drain()
    assert app.tasks.signal(app.engine, "approved", "lasting", keep=DAY)
    for label in ("second", "third"):
        refund.send(app.engine, label)
        app.drain()

    assert not app.tasks.signal(app.engine, "approved", "refused")
    assert app.calls == [("first", "once"), ("second", "lasting"), ("third", "lasting")]


def test_a_signal_that_is_rolled_back_spends_nothing(app):
    refund = refunds(app)
    refund.send(app.engine, "call")
    app.drain()
    with Session(app.engine) as session:
        app.tasks.signal(session, "approved", "rolled back")

    assert app.tasks.signal(app.engine, "approved", "committed")
    app.drain()
    assert app.calls == [("call", "committed")]


def test_drain_in_a_test_spends_a_signal_too(app):
    refund = refunds(app)
    with Session(app.engine) as session:
        refund.send(session, "January")
        app.tasks.signal(session, "approved", True)
        app.tasks.drain(session)
        refund.send(session, "February")
        app.tasks.drain(session)

    assert app.calls == [("January", True)]


def instalments(app):
    """Define a task that waits three times for the signal `funds`, and notes each value."""
    flow = steps_of(app)

    @app.task(atomic=False)
    def pay_out(session: Session, label: str) -> None:
        for number in range(3):
            value = flow.wait(f"funds {number}", "funds", 30 * DAY)
            flow.run(f"pay {number}", app.calls.append, (label, value))

    return pay_out


@mysql_in_ci("each_app")
@pytest.mark.parametrize("receivers", ["early", "waiting beyond the list of the receipt"])
def test_each_call_gets_each_signal_once_also_under_a_frozen_clock(each_app, receivers, monkeypatch):
    app = each_app
    instalments(app).send_many(app.engine, [{"label": "first"}, {"label": "second"}])
    if receivers != "early":
        monkeypatch.setattr(signals, "MOST_WAITS", 1)
        app.drain()
    for value in (1, 2):
        app.calls.clear()
        assert app.tasks.signal(app.engine, "funds", value)
        app.drain()
        assert sorted(app.calls) == [("first", value), ("second", value)]


@mysql_in_ci("app")
@pytest.mark.parametrize(
    ("second", "after", "wait_after", "is_received"),
    [
        ({"b": 2, "a": 1}, 5, DAY / 2 + 1, False),
        ({"a": 1, "b": 2}, 5, DAY / 2 - 1, True),
        ({"a": 1, "b": 2}, DAY / 2 + 1, 30 * DAY, True),
        ({"a": True, "b": 2}, 5, 30 * DAY, True),
    ],
)
def test_a_repeated_signal_is_kept_for_only_twelve_hours(app, second, after, wait_after, is_received):
    refund = refunds(app)
    refund.send(app.engine, "January")
    refund.send(app.engine, "February", sleep=after + wait_after - 0.5)
    app.tasks.signal(app.engine, "approved", {"a": 1, "b": 2})
    app.drain()
    app.clock.advance(after)
    assert app.tasks.signal(app.engine, "approved", second)
    app.clock.advance(wait_after)
    app.drain()
    assert app.calls[1:] == [("February", second)] * is_received


def test_any_new_signal_replaces_a_repeat(app):
    refund = refunds(app)
    refund.send(app.engine, "January")
    app.tasks.signal(app.engine, "approved", "january")
    app.drain()
    assert app.tasks.signal(app.engine, "approved", "january")
    assert app.tasks.signal(app.engine, "approved", "february")
    refund.send(app.engine, "February", sleep=DAY)
    app.drain()
    app.clock.advance(DAY + 1)
    app.drain()
    assert app.calls == [("January", "january"), ("February", "february")]
