"""A retry queues behind the calls that were ready before it, and keeps the time of its send."""

from datetime import timedelta

import pytest
from sqlalchemy import select, text

import qstore
from qstore import steps
from qstore.calls.view import view_sql

pytestmark = pytest.mark.slow


def failing(app, failures=1, error=OSError, **options):
    """Declare a task whose first runs fail. Each run takes a minute."""

    @app.task(name="flaky", retry_delay=1, **options)
    def flaky():
        app.calls.append("flaky")
        app.clock.advance(60)
        if app.calls.count("flaky") <= failures:
            raise error()

    return flaky


def run_after_newer_call(app, first):
    """Send a call, and another one that is due together with its second run. Returns the order of the runs."""
    first.send(app.engine)
    app.clock.advance(1)
    app.recorder().options(delay=100).send(app.engine, "newer")
    app.drain()
    app.clock.advance(100)
    app.drain()
    return app.calls


def test_a_retry_starts_after_a_call_that_was_sent_before_its_failure(each_app):
    assert run_after_newer_call(each_app, failing(each_app)) == ["flaky", "newer", "flaky"]


def test_a_postponed_call_keeps_its_place(app):
    postponed = failing(app, error=lambda: qstore.Retry(1, count=False))
    assert run_after_newer_call(app, postponed) == ["flaky", "flaky", "newer"]


def test_a_sleeping_call_keeps_its_place(app):
    @app.task(name="sleeper", atomic=False)
    def sleeper():
        app.clock.advance(10)
        steps.sleep("nap", 30)
        app.calls.append("awake")

    assert run_after_newer_call(app, sleeper) == ["awake", "newer"]


@pytest.mark.parametrize(("failures", "state"), [(2, "succeeded"), (3, "dead")])
def test_a_call_keeps_the_time_of_its_send_in_each_state(each_database, failures, state):
    app, tasks = each_database, each_database.tasks
    call = failing(app, failures, max_attempts=3).send(app.engine)
    sent_at = tasks.status(app.engine, call).sent_at
    soon = sent_at + timedelta(seconds=1)
    view = view_sql(tasks._tables, app.engine.dialect).replace(":", r"\:").replace("%%", "%")

    for attempt in (1, 2, 3):
        app.drain()
        app.clock.advance(2)

        status = tasks.status(app.engine, call)
        assert status.attempts == attempt
        assert status.sent_at == sent_at
        assert [found.ref for found in tasks.find(app.engine, until=soon)] == [call.ref]
        assert tasks.find(app.engine, since=soon) == []
        with app.sessions() as session:
            assert session.scalars(select(tasks.Call.sent_at)).all() == [sent_at]
            wait = session.scalar(text(f"SELECT wait FROM ({view}) AS calls"))
        assert wait == pytest.approx(status.wait.total_seconds(), abs=0.01)
    assert status.state == state


def test_a_redriven_call_keeps_the_time_of_its_send(app):
    call = failing(app, failures=2, max_attempts=2).send(app.engine)
    sent_at = app.tasks.status(app.engine, call).sent_at
    for _ in range(2):
        app.drain()
        app.clock.advance(2)

    assert app.tasks.retry(app.engine, call)
    assert app.tasks.status(app.engine, call).sent_at == sent_at
    assert app.tasks.cancel(app.engine, call)
    assert app.tasks.status(app.engine, call).sent_at == sent_at
