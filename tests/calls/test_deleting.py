"""A call that a command or the dashboard deletes has not succeeded."""

import time

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from qstore.calls.causes import Cause
from tests.calls.displays import run
from tests.calls.trips import Trips
from tests.support.application import BOTH_KINDS
from tests.support.dashboard_pages import browsing

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(app="sqlite", queue="orders"),
    pytest.mark.exhaustive_if(app="postgresql", queue="reports"),
]


WAYS = (
    "delete {id}",
    "purge --yes",
    "dead-letters {id} --delete",
    "dead-letters --delete --no-keep-awaited --yes",
    "confirm?action=delete&id={id}",
    "confirm?action=delete-dead&id={id}",
    "confirm?action=delete-dead",
)


@pytest.fixture(autouse=True)
def at_the_time_of_the_commands(app):
    app.clock.advance(time.time() - app.clock() - 600)


def delete(app, way, call):
    """Delete a call. Returns the output of the command, or the text of the confirmation."""
    if not way.startswith("confirm"):
        return run(app, *way.format(id=call.id).split(), "--queue", call.queue)
    app.clock.advance(1)
    with browsing(app.engine) as visit:
        page = visit(f"{way.format(id=call.id)}&queue={call.queue}")
        visit(page.forms[-1], "POST")
        return page.text


def declining(app, way, queue="reports"):
    @app.task(queue=queue)
    def charge(card: str) -> None:
        raise qstore.Reject("declined") if "dead" in way else qstore.Retry(3600)

    return charge


@pytest.mark.exhaustive_if(
    app="postgresql",
    way=["confirm?action=delete&id={id}", "confirm?action=delete-dead&id={id}", "confirm?action=delete-dead"],
)
@pytest.mark.parametrize(
    ("way", "queue"), [(way, "reports") for way in WAYS] + [(way, "orders") for way in WAYS if "purge" not in way]
)
def test_a_deleted_dependency_is_cancelled(app, way, queue):
    charge, record = declining(app, way, queue).send(app.engine, "4242"), app.recorder()
    ship = record.options(after=charge).send(app.engine, "ship")
    record.options(after=charge, despite_dead="dead" not in way, despite_cancelled=True).send(app.engine, "clean up")
    app.drain()
    delete(app, way, charge)
    app.drain()

    status = app.tasks.status(app.engine, charge)
    assert (status.state, status.arguments, app.calls) == ("cancelled", None, ["clean up"])
    assert (app.why_cancelled(charge), app.why_cancelled(ship)) == (Cause("deletion"), Cause("dependency", charge.ref))


@pytest.mark.parametrize("way", WAYS[1:3])
@pytest.mark.parametrize("as_ref", [False, True])
def test_a_workflow_that_waits_later_learns_of_the_deletion(app, way, as_ref):
    charge, sent = declining(app, way), []

    def send(session):
        sent.append(charge.send(session, "4242"))
        return sent[0].ref if as_ref else sent[0]

    @app.task(atomic=False, max_attempts=1)
    def fulfil(session: Session) -> None:
        call = steps.run("charge", send, session)
        steps.sleep("pack", 60)
        steps.wait_for("charged", call)

    fulfil.send(app.engine)
    app.drain()
    delete(app, way, *sent)
    app.clock.advance(61)
    app.drain()
    [reason] = app.reasons()
    assert f"{sent[0].ref} was cancelled" in reason


@pytest.mark.exhaustive_if(
    app="postgresql", way=["confirm?action=delete&id={id}", "confirm?action=delete-dead&id={id}"]
)
@pytest.mark.parametrize("way", [way for way in WAYS if "{id}" in way])
def test_a_deletion_names_the_pending_undos_and_is_recorded_although_no_call_waits(app, way):
    trips = Trips(app)
    dead, queued = trips.start(trips.trip, "mistake"), trips.start(trips.trip, "card")
    call, undos = (dead, "'card', '<flight>'") if "dead" in way else (queued, "'<flight>'")

    assert f"pending undos: {undos} of {call.ref}." in delete(app, way, call)
    assert trips.work() == []
    assert app.tasks.status(app.engine, call).state == "cancelled"


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_deletion_that_changes_nothing_records_nothing(app, queue):
    charge = declining(app, "dead", queue).send(app.engine, "4242")
    app.recorder().options(after=charge).send(app.engine)
    app.drain()

    run(app, "delete", charge.id, "--queue", queue, code=1)
    assert app.why_cancelled(charge) is None
    assert app.tasks.cancel(app.engine, charge)
    assert app.why_cancelled(charge) == Cause("cancel")


def test_a_workflow_learns_of_the_deletion_of_a_call_from_before_its_first_step(app):
    charge, sent = declining(app, "dead").options(unique="order", unique_for=3600), []

    @app.task(atomic=False, max_attempts=1)
    def fulfil() -> None:
        sent.append(charge.send(app.engine, "4242"))
        steps.sleep("pack", 60)
        steps.wait_for("charged", sent[-1])

    fulfil.send(app.engine)
    app.drain()
    delete(app, "dead-letters {id} --delete", *sent)
    app.clock.advance(61)
    app.drain()
    [reason] = app.reasons()
    assert f"{sent[0].ref} was cancelled" in reason


@pytest.mark.parametrize("queue", ["reports", "orders"])
@pytest.mark.parametrize("period", [None, 3600])
def test_a_workflow_learns_of_the_deletion_of_a_call_that_it_shares(app, queue, period):
    charge = app.recorder(queue=queue).options(unique="order", unique_for=period)

    @app.task(atomic=False, max_attempts=1)
    def fulfil(session: Session) -> None:
        ref = steps.run("charge", lambda: charge.send(session).ref)
        steps.sleep("pack", 60)
        steps.wait_for("charged", ref)

    shared = charge.send(app.engine)
    fulfil.send(app.engine)
    app.drain(queues=["default"])
    delete(app, "delete {id}", shared)
    app.clock.advance(61)
    app.drain()
    [reason] = app.reasons()
    assert f"{shared.ref} was cancelled" in reason
