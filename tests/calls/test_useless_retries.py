"""A plain retry that can try nothing, or would pass a cleanup, changes nothing."""

import time

import pytest

import qstore
from qstore import steps
from tests.calls.commands import command
from tests.calls.trips import Trips
from tests.support.application import only_sqlite
from tests.support.dashboard_pages import browsing
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

REASONS = {
    "undone": "the call has undone its steps. To run them again, retry it from the step '<flight>'",
    "cleanup": "the call has failed after its cleanup step 'refund'",
    "late": "the call is past its deadline",
}


class Dead(Trips):
    """Makes dead calls."""

    def __init__(self, app):
        super().__init__(app)
        app.clock.advance(time.time() - app.clock() - 600)  # the commands use the real time

        @app.task(atomic=False)
        def order() -> None:
            steps.run("charge", self.do, "charge")
            try:
                steps.run("ship", self.do, "ship")
            except OSError:
                steps.run("refund", self.do, "refund")
                raise

        @app.task(max_attempts=1, expires=60)
        def remind() -> None:
            self.do("remind")

        self.order = order
        self.remind = remind

    def undone(self):
        return self.start(self.trip, "hotel")

    def cleanup(self):
        return self.start(self.order, "ship")

    def late(self):
        sent = self.start(self.remind, "remind")
        self.app.clock.advance(120)
        return sent

    def ordinary(self):
        return self.start(self.trip, "quote")

    def refs(self):
        return [call.ref for call in self.app.tasks.find(self.app.engine, state="dead")]


@pytest.fixture
def dead(app):
    return Dead(app)


@mysql_in_ci("app")
@pytest.mark.parametrize("kind", REASONS)
def test_retry_returns_false_and_retry_all_skips_the_call(app, dead, kind, caplog):
    call = getattr(dead, kind)()
    dead.ordinary()

    assert app.tasks.retry(app.engine, call) is False
    assert app.tasks.retry_all(app.engine, state="dead") == 1

    assert dead.refs() == [call.ref]
    assert f"retry_all has refused 1 of 2 calls. {call.ref}: {REASONS[kind]}" in caplog.text


@only_sqlite
@pytest.mark.parametrize("kind", REASONS)
@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("retry default:1 default:2", 1),
        ("retry --state dead --yes", 0),
        ("dead-letters --redrive", 0),
        ("dead-letters --redrive -n 1", 0),
        ("dead-letters 1 2 --queue default --redrive", 1),
    ],
)
def test_a_command_says_why(app, dead, kind, line, code):
    call = getattr(dead, kind)()
    dead.ordinary()
    assert f"{call.ref}: {REASONS[kind]}" in command(app, line, code=code).stderr
    assert dead.refs() == [call.ref]


@only_sqlite
@pytest.mark.parametrize("kind", REASONS)
@pytest.mark.parametrize(
    "query", ["retry&state=dead", "redrive&queue=default", "retry-ticked&ticked=default:1,default:2"]
)
def test_the_dashboard_says_why(app, dead, kind, query):
    call = getattr(dead, kind)()
    dead.ordinary()
    with browsing(app.engine) as visit:
        page = visit(f"confirm?action={query}")
        assert f"{call.ref}: {REASONS[kind]}" in page.text
        assert "Retried 1 call." in visit(page.forms[0], "POST").text
        assert visit("confirm?action=redrive&queue=default&id=1").forms == []
    assert dead.refs() == [call.ref]


@pytest.mark.parametrize(("step", "effects"), [("charge", ["charge", "ship"]), ("ship", ["ship"])])
def test_a_retry_from_a_step_passes_the_cleanup(app, dead, step, effects):
    assert app.tasks.retry(app.engine, dead.cleanup(), from_step=step)
    assert dead.work() == effects
    assert dead.refs() == []


@only_sqlite
def test_failed_steps_does_not_pass_the_cleanup(app, dead):
    with pytest.raises(qstore.InvalidInput, match=REASONS["cleanup"]):
        app.tasks.retry(app.engine, dead.cleanup(), failed_steps=True)


@mysql_in_ci("app")
@pytest.mark.parametrize(("step", "effects"), [("charge", ["charge", "ship"]), ("ship", ["ship"])])
def test_from_step_takes_a_failed_step_that_has_left_no_checkpoint(app, dead, step, effects):
    @app.task(atomic=False, max_attempts=1)
    def simple_order() -> None:
        steps.run("charge", dead.do, "charge")
        steps.run("ship", dead.do, "ship")

    dead.start(simple_order, step)
    with browsing(app.engine) as visit:
        assert f"Retry 1 call from “{step}”?" in visit(f"confirm?action=retry&state=dead&from_step={step}").text
        assert "1 step" in visit(f"confirm?action=retry-steps&queue=default&id=1&from_step={step}").text
    assert app.tasks.retry_all(app.engine, state="dead", from_step=step) == 1
    assert dead.work() == effects


@only_sqlite
def test_the_deadline_does_not_stop_the_retry_of_a_workflow_that_has_begun(app, dead):
    call = dead.start(dead.mails.options(expires=60), "ada")
    app.clock.advance(120)
    assert app.tasks.retry(app.engine, call)


@only_sqlite
def test_explain_advises_no_retry_of_a_call_past_its_deadline(app, dead):
    call = dead.late()
    with qstore.open_view(app.engine) as view:
        explanation = view.explain(ref=call.ref)
    assert "so a retry changes nothing" in explanation.sentence
    assert explanation.command == f"cancel PLACE {call.ref}"
