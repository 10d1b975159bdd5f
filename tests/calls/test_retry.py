"""`tasks.retry`, also from a step and with the failed steps."""

import asyncio

import pytest

from qstore import InvalidInput
from tests.calls.trips import Trips
from tests.support.application import BOTH_KINDS
from tests.support.workflows import state_of

pytestmark = [
    pytest.mark.exhaustive_if(app="postgresql", trips="default"),
    pytest.mark.slow,
    pytest.mark.exhaustive_if(app="sqlite", trips="orders"),
]


@pytest.fixture(params=BOTH_KINDS)
def trips(app, request):
    return Trips(app, request.param)


def assert_refused(app, call, words, **options):
    before = app.tasks.steps(app.engine, call)
    with app.sessions.begin() as session, pytest.raises(InvalidInput, match=words):
        app.tasks.retry(session, call, **options)
    assert (state_of(app, call), app.tasks.steps(app.engine, call)) == ("dead", before)


def test_only_a_plain_retry_changes_a_delayed_call(app):
    trips = Trips(app)
    sent = trips.mails.options(delay=600).send(app.engine)
    each = {"from_step": "ada"}, {"failed_steps": True}, {}
    assert [app.tasks.retry(app.engine, sent, **options) for options in each] == [False, False, True]
    assert trips.work() == ["sms", "ada", "bob", "eve"]
    for call in (sent, "default:99", "other:1"):
        assert [app.tasks.retry(app.engine, call, **options) for options in each] == [False] * 3


def test_from_step_runs_this_step_and_the_later_steps_again(app, trips):
    sent, other = trips.start(trips.mails, "bob"), trips.start(trips.mails, "bob")
    with app.sessions() as session:
        assert app.tasks.retry(session, other, from_step="sms")
        session.rollback()

    async def retry():
        async with app.async_engine() as engine:
            return await app.tasks.retry(engine, sent, from_step="ada")

    assert asyncio.run(retry()) is True
    assert (trips.work(), state_of(app, sent)) == (["ada", "bob", "eve"], "succeeded")
    assert (state_of(app, other), len(app.tasks.steps(app.engine, other))) == ("dead", 4)


def test_retry_all_from_a_step_judges_each_dead_call(app, trips, monkeypatch, caplog):
    monkeypatch.setattr("qstore.calls.batches.BATCH", 2)
    first = trips.start(trips.trip, "hotel")
    refused = [trips.start(trips.trip, "quote"), trips.start(trips.trip, "hotel", "unbook")]
    last = trips.start(trips.trip, "hotel")
    with app.sessions() as session:
        queued = trips.trip.send(session)
        assert app.tasks.retry_all(session, task=trips.trip, from_step="<flight>") == 2
        [warning] = [message for message in caplog.messages if "retry_all has refused 2 of 4 calls" in message]
        assert f"{refused[0].ref}: expected one of the stored steps 'quote', found '<flight>'" in warning
        assert f"{refused[1].ref}: the step '<flight>' would lose its pending undo" in warning
        assert app.tasks.cancel(session, queued)
        trips.broken = set()
        assert app.tasks.drain(session) == 2
        session.rollback()
    assert app.tasks.retry_all(app.engine, task=trips.trip, from_step="card") == 0

    async def retry():
        async with app.async_engine() as engine:
            return await app.tasks.retry_all(engine, task=trips.trip, from_step="<flight>")

    assert asyncio.run(retry()) == 2
    assert sorted(trips.work()) == sorted(["flight", "card", "hotel"] * 2)
    states = [state_of(app, each) for each in (first, last, *refused)]
    assert states == ["succeeded", "succeeded", "dead", "dead"]


def test_retry_all_from_a_step_needs_a_name_and_a_condition(app):
    with pytest.raises(InvalidInput, match="the name of a step"):
        app.tasks.retry_all(app.engine, state="dead", from_step=1)
    with pytest.raises(InvalidInput, match="at least one"):
        app.tasks.retry_all(app.engine, from_step="card")


def test_a_redrive_of_an_undone_call_says_that_it_has_run_no_step(app, trips, caplog):
    sent = trips.start(trips.trip, "hotel")
    for _ in range(2):
        assert not app.tasks.retry(app.engine, sent)
        app.tasks.repository(app.engine, sent.queue).redrive([sent.id])
        assert trips.work() == []
    assert app.tasks.status(app.engine, sent).error == "OSError: hotel is down"
    assert caplog.text.count("Retry it from the step '<flight>'") == 2
    assert_refused(app, sent, "found 'hotle'. The call has undone its steps. Retry from '<flight>'", from_step="hotle")


def test_wrong_options_change_nothing(app, trips):
    sent = trips.start(trips.mails, "bob")
    assert_refused(app, sent, "'sms', 'ada', 'bob', 'eve', found 'tom'", from_step="tom")
    assert_refused(app, sent, "found ''", from_step="")
    assert_refused(app, sent, "the name of a step", from_step=1)
    assert_refused(app, sent, "True or False", failed_steps=["bob"])
    assert_refused(app, sent, "found both", from_step="bob", failed_steps=True)


def test_failed_steps_keeps_results_and_handled_errors(app, trips):
    sent = trips.start(trips.mails, "sms", "ada", "bob")
    assert app.tasks.retry(app.engine, sent)
    assert (trips.work(), state_of(app, sent)) == ([], "dead")
    assert app.tasks.retry(app.engine, sent, failed_steps=True)
    assert trips.work("bob") == ["ada"]
    assert app.tasks.retry(app.engine, sent, failed_steps=True)
    assert (trips.work(), state_of(app, sent)) == (["bob"], "succeeded")


def test_an_undone_call_runs_again_from_its_first_undone_step(app, trips):
    sent = trips.start(trips.trip, "hotel")
    assert_refused(app, sent, "'<flight>' was undone", from_step="card")
    assert_refused(app, sent, "begun to undo", failed_steps=True)
    assert app.tasks.retry(app.engine, sent, from_step="<flight>")
    assert trips.work("hotel") == ["flight", "card", "notify", "refund", "unbook"]
    assert app.tasks.retry(app.engine, sent, from_step="quote")
    assert (trips.work(), state_of(app, sent)) == (["quote", "flight", "card", "hotel"], "succeeded")


def test_from_step_loses_no_pending_undo(app, trips):
    sent = trips.start(trips.trip, "mistake")
    assert_refused(app, sent, "'card' would lose its pending undo", from_step="card")
    assert app.tasks.retry(app.engine, sent, from_step="ticket")
    assert trips.work("hotel", "refund") == ["notify"]
    assert_refused(app, sent, "'card' may be partly undone", from_step="hotel")
    assert app.tasks.retry(app.engine, sent)
    assert trips.work() == ["refund", "unbook"]


def test_a_cancelled_call_runs_no_step_again(app, trips):
    sent = trips.start(trips.trip, "card")
    app.tasks.cancel(app.engine, sent)
    trips.work("unbook")
    assert_refused(app, sent, "was cancelled", from_step="card")
    assert_refused(app, sent, "begun to undo", failed_steps=True)
