"""Retries of steps, undos and failed steps in `tasks.steps`, the commands and the dashboard."""

import json
import re

import pytest
from typer.testing import CliRunner

import qstore
from qstore import cli, steps
from tests.calls.displays import app, displays, run, trips
from tests.support.conditions import wait_until
from tests.support.dashboard_pages import browsing

pytestmark = [pytest.mark.exhaustive_if(empty_engine="postgresql"), pytest.mark.slow]


__all__ = ["app", "trips"]


def listed(app, sent):
    return [(each.name, each.waits_for_retry, each.undo) for each in app.tasks.steps(app.engine, sent)][1:]


def test_a_retry_of_a_step_and_then_a_cancellation_are_shown(app, trips):
    sent = trips.start(trips.trip, "card")
    assert listed(app, sent) == [("<flight>", False, "pending"), ("card", True, None)]
    page, printed, _ = texts = displays(app, sent)
    assert "<flight> undo pending done" in page
    assert "card waits for retry" in page
    assert "card step waits for retry" in printed
    for text in texts:
        assert (text.count("'card' has failed once"), text.count("Pending undos: '<flight>'")) == (1, 1)
    with qstore.open_view(app.engine) as view:
        assert [name for name, *_ in view.browse.steps(sent.queue, sent.id)] == ["quote", "<flight>", "card"]

    run(app, "cancel", sent.ref)
    for text in displays(app, sent):
        assert ("A cancellation is pending" in text, "another attempt" in text) == (True, False)
    assert "queued, with a pending cancellation" in run(app, "cancel", sent.ref, code=1)
    record = json.loads(run(app, "calls", sent.ref, "--json"))
    assert (record["is_cancelling"], record["pending_undos"]) == (True, ["<flight>"])
    trips.work()
    assert listed(app, sent) == [("<flight>", False, "done"), ("card", False, None), ("undo:<flight>", False, None)]


def test_an_undone_call_gets_advice_and_no_warning(app, trips):
    sent = trips.start(trips.trip, "hotel", "unbook")
    for text in displays(app, sent):
        assert "Pending undos: '<flight>'. Retry the call to continue them" in text
    assert "would lose its pending undo" in run(app, "retry", sent.ref, "--from-step", "quote", code=1)
    run(app, "retry", sent.ref)
    trips.work()
    page, printed, explained = texts = displays(app, sent)
    for text in texts:
        assert "retry it from the step '<flight>'" in text
    assert (page.count("Retry from here"), "card step undone" in printed) == (2, True)
    assert f"{sent.ref} --from-step '<flight>'" in explained
    assert run(app, "retry", sent.ref, "--from-step", "<flight>") == "1 call retried"
    assert trips.work() == ["flight", "card", "hotel"]


def start_trips(trips):
    """Return two undone calls, a call without the step `<flight>`, and a call with a pending undo."""
    return [trips.start(trips.trip, *broken) for broken in (["hotel"], ["hotel"], ["quote"], ["hotel", "unbook"])]


def test_the_command_retries_many_calls_from_a_step_and_explains_its_refusals(app, trips):
    first, _, early, half = start_trips(trips)
    undone = "the call has undone its steps. To run them again, retry it from the step '<flight>'"
    assert f"{first.ref} and 1 more: {undone}" in run(app, "retry", "--state", "dead", code=1)
    assert undone in run(app, "retry", first.ref, code=1)
    assert undone in run(app, "dead-letters", first.id, "--queue", first.queue, "--redrive", code=1)
    assert "undone" not in run(app, "retry", "--task", "mails")
    assert "one ref or filters" in run(app, "retry", first.ref, early.ref, "--from-step", "card", code=1)
    assert "expected refs, or at least one" in run(app, "retry", "--from-step", "card", code=1)
    assert "from the step '<flight>'?" in run(app, "retry", "--state", "dead", "--from-step", "<flight>", code=1)
    said = run(app, "retry", "--state", "dead", "--from-step", "card", "--yes", "--json", code=1)
    assert '{"retried": 0, "refused": 4}' in said
    assert f"{first.ref} and 1 more: the earlier step '<flight>' was undone" in said

    said = run(app, "retry", "--state", "dead", "--from-step", "<flight>", "--yes", code=1)
    assert "2 calls retried, 2 refused" in said
    assert f"leaves 2 calls dead: {early.ref}: expected one of the stored steps 'quote'" in said
    assert f"{half.ref}: the step '<flight>' would lose its pending undo" in said
    assert sorted(trips.work()) == sorted(["flight", "card", "hotel"] * 2)


def test_the_dashboard_retries_many_calls_from_a_step_once(app, trips):
    *_, half = start_trips(trips)
    with browsing(app.engine) as visit:
        assert "A plain retry leaves 2 calls dead" in visit(f"confirm?action=redrive&queue={half.queue}").text
        address = visit("calls?state=dead").link("Retry all that match")
        plain = visit(address)
        assert "and 1 more: the call has undone its steps" in plain.text
        assert "from_step=%3Cflight%3E" in plain.link("Retry from “<flight>”")
        assert visit(f"{address}&from_step=card").forms == []
        page = visit(f"{plain.forms[0]}&step=<flight>", "POST")  # a typed step, and the main button
        assert "Retry 2 calls from “<flight>”?" in page.text
        assert f"{half.ref}: the step '<flight>' would lose its pending undo" in page.text
        assert "Retried 2 calls." in visit(page.forms[0], "POST").text
        assert trips.work("hotel").count("flight") == 2
        visit(page.forms[0].replace("token=", "token=other"), "POST")  # the calls have died again since
    assert trips.work() == []


def test_failed_steps_are_named_with_the_way_out(app, trips):
    sent = trips.start(trips.mails, "sms", "ada", "bob")
    for text in displays(app, sent):
        assert ("Failed steps: 'ada', 'bob'." in text, "--failed-steps" in text) == (True, True)
    assert "expected one ref" in run(app, "retry", "--state", "dead", "--failed-steps", code=1)
    assert "found both" in run(app, "retry", sent.ref, "--failed-steps", "--from-step", "ada", code=1)
    run(app, "retry", sent.ref, "--failed-steps")
    assert "Only a dead call" in run(app, "retry", sent.ref, "--failed-steps", code=1)
    assert trips.work() == ["ada", "bob"]


def test_explain_says_how_a_call_waits_again_for_a_late_signal(app):
    @app.task(atomic=False)
    def refund(*, declines: bool) -> None:
        try:
            app.calls.append(steps.wait("the approval", "approved", timeout=0.001))
        except steps.NoSignal:
            if not declines:
                raise
            steps.run("decline", reject)

    def reject() -> None:
        raise qstore.Reject("declined")

    waiting, declining = (refund.send(app.engine, declines=declines) for declines in (False, True))

    def have_died():
        app.drain()
        return len(app.reasons()) == 2

    wait_until(have_died)
    page, _, explained = displays(app, waiting)
    assert "A retry waits again" in page
    assert "A retry waits again" in explained
    assert not any("waits again" in text for text in displays(app, declining))

    app.tasks.signal(app.engine, "approved", "ada")
    run(app, "retry", waiting.ref)
    app.drain()
    assert app.calls == ["ada"]


@pytest.mark.parametrize(
    ("button", "again"), [("Retry failed steps", ["bob"]), ("Retry from here", ["sms", "ada", "bob", "eve"])]
)
def test_a_button_lists_the_steps_and_retries_what_it_showed(app, trips, button, again):
    sent = trips.start(trips.mails, "bob")
    with browsing(app.engine, "read") as visit:
        assert button not in visit(f"call?ref={sent.ref}").text
    with browsing(app.engine) as visit:
        address = visit(f"call?ref={sent.ref}").link(button)
        outdated = visit(address)
        assert re.findall("<li>(.*?)</li>", outdated.source) == again
        app.tasks.retry(app.engine, sent)
        visit(address, status=404)
        trips.work()
        assert "Skipped 1 call" in visit(outdated.forms[0], "POST").text
        assert "Retried 1 call." in visit(visit(address).forms[0], "POST").text
    assert trips.work() == again


@pytest.mark.parametrize("kind", ["sleep", "wait"])
def test_a_wait_that_a_cancellation_has_ended_is_not_shown_as_done(app, kind):
    @app.tasks.task(atomic=False)
    def order() -> None:
        steps.options(undo=app.calls.append).run("reserve", lambda: 1)
        steps.sleep("short", 0)
        steps.sleep("long", 600) if kind == "sleep" else steps.wait("long", "approved", 600)

    sent = order.send(app.engine)
    app.drain()
    with browsing(app.engine) as visit:
        confirmation = visit(visit(f"call?ref={sent.ref}").link("Delete")).text
        assert "A deletion runs none of these pending undos" in confirmation
        assert f"'reserve' of {sent.ref}" in confirmation
    app.tasks.cancel(app.engine, sent)
    app.drain()
    printed = run(app, "calls", sent.ref)
    assert ("short sleep done" in printed, f"long {kind} cancelled" in printed) == (True, True)


def test_the_displays_name_the_cleanup_after_which_a_call_has_died(app):
    @app.tasks.task(atomic=False, max_attempts=1)
    def book(way: str) -> None:
        try:
            steps.options(undo=print if way == "undo" else None).run("hotel", lambda: 1 / 0)
        except ZeroDivisionError as error:
            errors = [error]
            if way != "loop":
                steps.run("notify", lambda: None)
                raise
        steps.run("next", lambda: None)
        raise ExceptionGroup("failed", errors)

    calls = [book.send(app.engine, way) for way in ("handler", "undo", "loop")]
    app.drain()
    for call, has_cleanup in zip(calls, [True, True, False], strict=True):
        for text in displays(app, call):
            assert ("failed after its cleanup step 'notify'" in text) == has_cleanup


def test_an_export_takes_pending_undos_and_the_cancellation_along(app, trips, tmp_path):
    sent = trips.start(trips.trip, "card")
    app.tasks.cancel(app.engine, sent)
    run(app, "export", tmp_path / "calls.jsonl")
    app.base.metadata.drop_all(app.engine)
    app.base.metadata.create_all(app.engine)
    line = ["import", str(tmp_path / "calls.jsonl"), app.engine.url.render_as_string(hide_password=False)]
    assert CliRunner().invoke(cli.app, line).exit_code == 0
    assert (trips.work(), app.tasks.status(app.engine, sent).state) == (["unbook"], "cancelled")
