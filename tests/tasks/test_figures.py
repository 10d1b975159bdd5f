"""The figures of a task with steps: all runs are its duration, and sleeps and waits are neither duration nor wait."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import select, text
from sqlalchemy.orm import Session

import qstore
from qstore.explore.charts.task_figures import by_task
from qstore.worker.delivery import Delivery
from tests.support.application import BOTH_KINDS, message
from tests.tasks.defining import steps_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(each_app="async postgresql", queue="orders"),
    pytest.mark.exhaustive_if(each_app="sqlite", queue="default"),
]


DAY = 86400


@pytest.fixture
def app(each_app, monkeypatch):
    """Workers measure their runs with the manual clock, and the totals are empty."""
    started, really_start = dict[Delivery, float](), Delivery.start

    def start_and_note(delivery):
        started[delivery] = each_app.clock()
        return really_start(delivery)

    monkeypatch.setattr(Delivery, "start", start_and_note)
    monkeypatch.setattr(Delivery, "duration", property(lambda it: (now := each_app.clock()) - started.get(it, now)))
    each_app.clock.now = time.time() // 1  # on SQLite, the SQL view has the real clock
    with each_app.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM qstore_activity_totals")
    return each_app


def run(app, after=0):
    app.clock.advance(after)
    app.drain(visibility=3600)


def start(app, call):
    """Run a call 5 seconds after its send. On PostgreSQL, an ordered queue has that time from the real clock."""
    app.clock.now = app.tasks.status(app.engine, call).sent_at.timestamp()
    run(app, after=5)


def figures(app):
    """Return the attempts, the total and the longest duration, and the longest wait of the only task."""
    with qstore.open_view(app.engine, **({"clock": app.clock} if app.engine.name == "sqlite" else {})) as view:
        [found] = by_task(view.activity.sources(None), datetime(2000, 1, 1, tzinfo=UTC)).values()
    return pytest.approx((found.attempts, found.total_duration, found.longest_duration, found.longest_wait), abs=0.01)


def times(app, call):
    """Return the wait and the duration of a call, on which its status, the mapped class and the SQL view agree."""
    status = app.tasks.status(app.engine, call)
    found = tuple(each and each.total_seconds() for each in (status.wait, status.duration))
    with qstore.open_view(app.engine) as view, view.engine.connect() as connection:
        assert connection.execute(text("SELECT wait, duration FROM qstore_calls_view")).one() == pytest.approx(
            found, abs=0.01
        )
        started_at = connection.scalar(select(app.tasks.Call.started_at))
        assert started_at is status.started_at is None or abs(started_at - status.started_at) < timedelta(seconds=0.01)
    return pytest.approx(found, abs=0.01)


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_all_runs_are_the_duration_and_the_wait_ends_at_the_first_start(app, queue):
    flow = steps_of(app)

    @app.task(queue=queue, atomic=False)
    def publish(session: Session) -> None:
        app.clock.advance(1)  # in each of the three runs
        flow.run("render", app.clock.advance, 20)
        flow.sleep("cool off", 600)
        flow.wait("approval", "approved", 7 * DAY)
        flow.run("upload", app.clock.advance, 10)

    call = publish.send(app.engine)
    sent_at = app.tasks.status(app.engine, call).sent_at
    start(app, call)
    assert times(app, call) == (None, None)
    run(app, after=700)
    app.clock.advance(3 * DAY)
    app.tasks.signal(app.engine, "approved")
    run(app)

    status = app.tasks.status(app.engine, call)
    assert (status.state, status.attempts) == ("succeeded", 1)
    assert abs(status.sent_at - sent_at) < timedelta(seconds=0.01)
    assert status.finished_at.timestamp() == pytest.approx(app.clock(), abs=0.01)
    assert (times(app, call), figures(app)) == ((5, 33), (1, 33, 33, 5))
    app.clock.advance(14 * DAY + 1)
    assert app.tasks.status(app.engine, call) is None


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_failures_and_a_redrive_count_each_run_once(app, queue):
    flow = steps_of(app)

    def upload():
        app.clock.advance(10)
        app.calls.append("upload")
        if len(app.calls) < 3:
            raise OSError

    @app.task(queue=queue, atomic=False, max_attempts=2, retry_delay=60)
    def publish(session: Session) -> None:
        message().headers["by"].append("the task")
        flow.run("render", app.clock.advance, 20)
        flow.sleep("cool off", DAY)
        flow.run("upload", upload)

    call = publish.options(headers={"by": ["ada"]}).send(app.engine)
    start(app, call)
    assert app.waiting(queue)[0].payload["headers"] == {"by": ["ada"]}
    run(app, after=DAY + 1)
    assert (times(app, call), figures(app)) == ((5, None), (1, 30, 30, 5))
    run(app, after=61)
    assert (app.tasks.status(app.engine, call).state, times(app, call)) == ("dead", (5, 40))
    app.tasks.retry_all(app.engine, state="dead")
    run(app, after=600)
    assert (times(app, call), figures(app)) == ((5, 50), (3, 50, 30, 5))


def test_a_run_that_is_postponed_or_returns_before_its_steps_counts_too(app):
    flow = steps_of(app)

    def poll():
        app.clock.advance(20)
        raise qstore.Retry(600, count=False)

    @app.task(atomic=False)
    def publish(session: Session) -> None:
        app.calls.append("run")
        if len(app.calls) == 1:
            flow.run("poll", poll)

    call = publish.send(app.engine)
    start(app, call)
    run(app, after=601)
    assert (times(app, call), figures(app), app.rows_of_waiting()) == ((5, 20), (1, 20, 20, 5), {})


def test_the_message_of_a_task_without_steps_stays_as_it_is(app):
    @app.task(atomic=False)
    def poll(session: Session) -> None:
        raise qstore.Retry(600, count=False)

    poll.send(app.engine)
    run(app)
    assert app.waiting()[0].payload == {"kind": "poll", "data": {}}
