"""Ended calls stay for 14 days, up to a cap. A data frame warns if the cap cuts its period."""

import warnings

import pytest

import qstore
from qstore import steps
from qstore.activity import pruning
from qstore.calls.causes import cause_key

pytestmark = pytest.mark.slow

HOUR = 3600
DAY = 86_400


def states(app):
    return [call.state for call in app.tasks.find(app.engine)]


def after(app, seconds, **options):
    """Advance the clock, and let a worker prune."""
    app.clock.advance(seconds)
    app.drain(**options)


def test_ended_calls_stay_for_14_days(each_database):
    app, record = each_database, each_database.recorder()
    record.send(app.engine)
    app.tasks.cancel(app.engine, record.send(app.engine))
    record.options(expires=1).send(app.engine)
    after(app, 2)

    after(app, 14 * DAY - 60)
    assert states(app) == ["expired", "cancelled", "succeeded"]
    after(app, 120)
    assert states(app) == []


@pytest.mark.parametrize(("options", "days"), [({}, 1), ({"history": 14 * DAY}, 14)])
def test_steps_stay_for_a_day_unless_the_worker_is_given_a_history(app, options, days):
    @app.task(name="workflow", atomic=False)
    def workflow():
        steps.run("only", int)

    call = workflow.send(app.engine)
    app.drain(**options)

    app.clock.advance(days * DAY - 60)
    assert [step.name for step in app.tasks.steps(app.engine, call)] == ["only"]
    app.clock.advance(120)
    assert app.tasks.steps(app.engine, call) == []


def test_the_cap_deletes_the_oldest_final_states_but_no_result_and_no_outcome(each_app, monkeypatch):
    monkeypatch.setattr(pruning, "MOST_ATTEMPTS", 2)
    app, record = each_app, each_app.recorder()
    answer = app.task(name="answer", keep_result=7 * DAY)(lambda: 42)
    with_result = answer.send(app.engine)
    app.drain()
    deleted, *newest = record.send_many(app.engine, [{}] * 3)
    app.tasks.stores.localqueue(app.engine, name="default", clock=app.tasks.clock).delete(deleted.id)
    app.tasks.cancel_all(app.engine, task=record)

    after(app, HOUR - 60)
    assert states(app) == ["cancelled", "cancelled", "cancelled", "succeeded"]
    after(app, 120)

    assert {call.ref for call in app.tasks.find(app.engine)} == {call.ref for call in (with_result, *newest)}
    assert answer.result(app.engine, with_result) == 42
    assert app.tasks.localkv(app.engine).get(cause_key(deleted.ref)) is None
    dependent = record.options(after=deleted).send(app.engine)
    app.drain()
    assert app.tasks.status(app.engine, dependent).state == "cancelled"


def warnings_of(frame, **filters):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        frame(**filters)
    return [warning for warning in caught if "view.totals" in str(warning.message)]


def test_a_frame_warns_if_the_cap_cuts_its_period(each_database, monkeypatch):
    pytest.importorskip("pandas", reason="the extra test-all contains it")
    monkeypatch.setattr(pruning, "MOST_ATTEMPTS", 3)
    app, record = each_database, each_database.recorder()
    for _ in range(5):
        app.clock.advance(DAY)
        record.send(app.engine)
        app.drain()
    app.clock.advance(HOUR)
    now = app.tasks.find(app.engine, limit=1)[0].sent_at
    day = now - app.tasks.find(app.engine, limit=2)[1].sent_at

    with qstore.open_view(app.engine) as view:
        for frame in (view.calls, view.attempts):
            [warning] = warnings_of(frame, since=now - 7 * day)
            assert "the queue default keeps only its newest 3 successes" in str(warning.message)
            assert warning.filename == __file__
            assert warnings_of(frame, since=now - 1.5 * day) == []
            assert warnings_of(frame, since=now - 7 * day, limit=2) == []
            assert warnings_of(frame, since=now - 7 * day, queue="orders") == []
        assert warnings_of(view.calls, since=now - 7 * day, state="dead") == []
        assert warnings_of(view.attempts, since=now - 7 * day, failed=True) == []
        assert warnings_of(view.calls, since=now - 7 * day, state="cancelled") == []

        record.send_many(app.engine, [{}] * 3)
        app.tasks.cancel_all(app.engine, state="queued")
        assert len(warnings_of(view.calls, since=now - 7 * day, state="cancelled")) == 1
