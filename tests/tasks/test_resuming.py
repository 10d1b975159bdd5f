"""Going on after a sleep, a wait or a shutdown is no start for a rate. It still needs a place."""

import pytest

from qstore import Limit
from tests.support.application import BOTH_KINDS, message
from tests.support.conditions import wait_until
from tests.tasks.defining import HOURLY, blocking, sleeper, workflow
from tests.tasks.running import drain_after, waits_for

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async postgresql")]


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_call_goes_on_ahead_of_those_that_wait_for_the_rate_and_uses_none_of_it(each_app, queue):
    app = each_app

    def body(number, take):
        take("run", "begin", app.calls.append, number)
        take("sleep", "pause", 3000)
        app.calls.append(take("wait", "answer", "typed", 300))

    workflow(app, body, queue=queue).send_many(app.engine, [{"number": number} for number in range(3)])
    assert (drain_after(app, 0), drain_after(app, 3001)) == ([0], [0])
    app.tasks.signal(app.engine, "typed", "4711")

    assert drain_after(app, 0) == [0, "4711"]
    assert drain_after(app, 600) == [0, "4711", 1]


def test_a_call_that_goes_on_is_not_parked_with_a_backlog_of_new_calls(each_app):
    app, flow = each_app, sleeper(each_app)
    flow.options(delay=5).send(app.engine, 1)
    flow.send(app.engine, 0)
    app.drain()

    assert drain_after(app, 11) == [0]


def test_a_retry_and_a_redrive_after_a_sleep_are_starts(each_app):
    app = each_app

    def body(number, take):
        take("sleep", "pause", 10)
        app.calls.append(number)
        raise OSError

    call = workflow(app, body, max_attempts=2, retry_delay=0).send(app.engine, 0)
    app.drain()
    assert (drain_after(app, 11), waits_for(app, call)) == ([0], "its turn under the limit flow")
    assert drain_after(app, 3600) == [0, 0]
    assert app.tasks.retry_all(app.engine, state="dead") == 1

    assert (drain_after(app, 0), waits_for(app, call)) == ([0, 0], "its turn under the limit flow")


def test_the_first_run_after_other_calls_is_a_start(each_app):
    app, record = each_app, each_app.recorder(limit=HOURLY)
    last = record.options(after=record.send(app.engine, 0)).send(app.engine, 1)

    assert (drain_after(app, 0), waits_for(app, last)) == ([0], "its turn under the limit record")


def test_going_on_after_a_shutdown_is_no_start(each_app):
    app = each_app

    @app.task(limit=HOURLY)
    def export() -> None:
        app.calls.append(message().attempt)
        if len(app.calls) == 1:
            wait_until(lambda: message().should_stop)
            message().raise_if_stopped()

    call = export.send(app.engine)
    with app.running():
        wait_until(lambda: app.calls)
    assert waits_for(app, call) is None

    assert drain_after(app, 0) == [1, 1]
    assert "parked" not in app.rows_of_waiting()


@pytest.mark.parametrize("is_one_limit", [True, False])
def test_calls_that_go_on_wait_for_a_place_in_a_batch_and_then_not_for_the_rate(each_app, is_one_limit):
    app, events = each_app, []
    place = Limit(at_once=1, rate=7 if is_one_limit else None, period=3600, name="place")
    flow = sleeper(app, [place] if is_one_limit else [place, Limit(rate=6, period=3600)])
    calls = flow.send_many(app.engine, [{"number": number} for number in range(6)])
    app.drain()
    blocking(app, place, queue="reports").send(app.engine, -1)
    with app.running(queues=["reports"]):
        wait_until(lambda: app.calls)
        new = flow.send(app.engine, 6)
        app.drain(queues=["default"])
        drain_after(app, 11, queues=["default"], on_event=lambda it: events.append(it.name))
        assert {waits_for(app, each) for each in calls} == {"its turn under the limit place"}
        app.go.add("all")

    assert drain_after(app, 0) == [-1, *range(6)]
    assert (events.count("postponed"), waits_for(app, new) is not None) == (1, True)
