"""The step that has failed last, on the page of a call, in `qstore calls REF` and in `explain`."""

import json

import pytest

from qstore import steps
from qstore.calls.stored import StoredCall
from qstore.explore.call_report import report_on
from tests.calls.displays import app, displays, run, trips
from tests.support.workflows import failing, workflow

pytestmark = [pytest.mark.exhaustive_if(empty_engine="postgresql"), pytest.mark.slow]


__all__ = ["app", "trips"]


def failed_step(app, sent):
    return json.loads(run(app, "calls", sent.ref, "--json"))["failed_step"]


def timeline(app, sent):
    calls = app.tasks.calls_on(app.engine)
    return [(each.name, each.error) for each in report_on(calls, calls.status(sent.ref), None).timeline]


def test_a_plain_step_that_has_failed_is_shown_but_is_no_stored_step(app, trips, tmp_path):
    sent = trips.start(trips.trip, "quote")
    run(app, "export", tmp_path / "calls.jsonl")

    page, printed, explained = displays(app, sent)
    assert ("quote failed" in page, "quote step failed" in printed) == (True, True)
    assert "has failed last is 'quote'" in explained
    record = json.loads(run(app, "calls", sent.ref, "--json"))
    assert (record["failed_step"], record["running_since"], record["steps"]) == ("quote", None, [])
    assert (app.tasks.steps(app.engine, sent), app.rows_of_waiting()) == ([], {})
    assert "step_failure" in (tmp_path / "calls.jsonl").read_text()

    app.tasks.retry(app.engine, sent)
    trips.work("card")
    assert timeline(app, sent) == [("quote", None), ("<flight>", None), ("card", "OSError: card is down")]
    assert failed_step(app, sent) == "card"
    app.tasks.retry(app.engine, sent)
    trips.work()
    assert failed_step(app, sent) is None


def test_the_failed_step_outlasts_the_runs_of_its_undos(app, trips):
    sent = trips.start(trips.trip, "flight")
    assert failed_step(app, sent) == "<flight>"
    app.tasks.retry(app.engine, sent)
    trips.work("hotel", "notify", "unbook")
    assert failed_step(app, sent) == "undo:<flight>"
    app.tasks.retry(app.engine, sent)
    trips.work()

    assert failed_step(app, sent) == "notify"
    assert timeline(app, sent)[-3:] == [
        ("notify", "OSError: notify is down"),
        ("undo:card", None),
        ("undo:<flight>", None),
    ]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_failure_that_an_earlier_release_has_left_in_the_message_is_not_shown(app, monkeypatch, is_async):
    app.is_async = is_async

    @workflow(app, max_attempts=1)
    async def order(flow):
        await flow.run("pay", failing(app.calls, "pay", OSError("\0 \ud800 €" + "x" * 1000)))
        raise ValueError("outside of a step")

    sent = order.send(app.engine)
    app.drain()
    [(name, error)] = timeline(app, sent)
    assert (name, error[:14], len(error)) == ("pay", "OSError: ? ? €", 300)

    with_runs = StoredCall.with_runs
    monkeypatch.setattr(
        StoredCall,
        "with_runs",
        lambda call, start, seconds, _, wait: with_runs(call, start, seconds, call.step_failure, wait),
    )
    app.tasks.retry(app.engine, sent)
    app.drain()
    assert (timeline(app, sent), failed_step(app, sent)) == ([("pay", None)], None)


def test_a_result_that_cannot_be_stored_is_a_failure_of_its_step(app):
    @app.tasks.task(atomic=False, max_attempts=1)
    def order() -> None:
        steps.run("pay", object)

    sent = order.send(app.engine)
    app.drain()
    assert failed_step(app, sent) == "pay"
