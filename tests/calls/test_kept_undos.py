"""No bulk action loses an undo. An action on a ref or an id gives it up."""

import asyncio
import json
import time

import pytest

import qstore
from qstore import steps
from tests.calls.commands import command
from tests.calls.trips import Trips
from tests.support.application import only_sqlite
from tests.support.dashboard_pages import browsing
from tests.support.workflows import step_with, workflow
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


@pytest.fixture
def trips(app):
    """`stuck` has died in its undos. `plain` is dead without any."""
    app.clock.advance(time.time() - app.clock() - 600)  # the commands use the real time
    trips = Trips(app)
    trips.stuck = trips.start(trips.trip, "hotel", "unbook")
    trips.plain = trips.start(trips.trip, "quote")
    return trips


def state(app, call):
    return app.tasks.status(app.engine, call).state


def assert_only_the_undo_is_left(app, trips):
    assert [call.ref for call in app.tasks.find(app.engine, state="dead")] == [trips.stuck.ref]
    assert app.tasks.retry(app.engine, trips.stuck)
    assert trips.work() == ["unbook"]


@mysql_in_ci("app")
def test_cancel_all_leaves_a_call_that_has_died_in_its_undos(app, trips, caplog):
    assert app.tasks.cancel_all(app.engine, state="dead") == 1
    assert "cancel_all has refused 1 of 2 calls" in caplog.text
    assert_only_the_undo_is_left(app, trips)


def test_cancel_all_takes_a_call_whose_undos_have_all_run(app):
    trips = Trips(app)
    trips.start(trips.trip, "hotel")
    assert app.tasks.cancel_all(app.engine, state="dead") == 1


@mysql_in_ci("app")
@pytest.mark.parametrize(
    "line", ["cancel --state dead", "dead-letters --delete", "dead-letters --delete --no-keep-awaited"]
)
def test_a_command_says_how_many_calls_it_keeps(app, trips, line):
    done = command(app, line, answer="y\n")
    assert "Keeping 1 " in done.stderr
    assert "Cancel 1 call in" in done.stderr or "Delete 1 dead letter " in done.stderr
    assert ", 1 kept" in done.stdout
    assert_only_the_undo_is_left(app, trips)


@only_sqlite
def test_a_command_that_keeps_all_calls_does_not_ask(app, trips):
    app.tasks.cancel(app.engine, trips.plain)
    assert json.loads(command(app, "cancel --state dead --json").stdout) == {"cancelled": 0, "kept": 1}
    assert "default: 0 deleted, 1 kept" in command(app, "dead-letters --delete").stdout


@pytest.mark.parametrize(
    "query",
    [
        "cancel&state=dead",
        "cancel-dead&queue=default",
        "delete-dead&queue=default",
        "cancel-ticked&ticked=default:1,default:2",
    ],
)
def test_the_dashboard_says_how_many_calls_it_keeps(app, trips, query):
    with browsing(app.engine) as visit:
        page = visit(f"confirm?action={query}")
        assert f"Keeping 1 call with pending undos: {trips.stuck.ref}." in page.text
        assert "1 call?" in page.text or "1 dead call?" in page.text or "1 dead letter?" in page.text
        visit(page.forms[0], "POST")
        assert visit(f"confirm?action={query}").forms == []
    assert_only_the_undo_is_left(app, trips)


@mysql_in_ci("app")
def test_purge_leaves_a_workflow_with_a_pending_undo(app):
    @app.task(atomic=False)
    def rent() -> None:
        steps.options(undo=app.calls.append).run("deposit", lambda: "deposit")
        steps.sleep("return", 86_400)

    rental = rent.send(app.engine)
    app.drain()
    rent.send(app.engine)

    done = command(app, "purge --queue default --yes")

    assert done.stdout == "1 removed\n"
    assert f"Keeping 1 call with pending undos: {rental.ref}." in done.stderr
    app.tasks.cancel(app.engine, rental)
    app.drain()
    assert app.calls == ["deposit"]


@mysql_in_ci("app")
def test_delete_dead_letters_leaves_a_call_with_a_pending_undo(app, trips, caplog):
    assert app.tasks.stores.localqueue(app.engine, name="default").delete_dead_letters() == 1
    assert f"delete_dead_letters has left the calls with pending undos: {trips.stuck.ref}." in caplog.text
    assert_only_the_undo_is_left(app, trips)


@only_sqlite
def test_delete_dead_letters_with_an_id_gives_up_the_undo(app, trips):
    assert app.tasks.stores.localqueue(app.engine, name="default").delete_dead_letters([trips.stuck.id]) == 1
    assert state(app, trips.stuck) == "cancelled"


@only_sqlite
def test_delete_dead_letters_of_an_ordered_queue_leaves_a_pending_undo(app):
    trips = Trips(app, "orders")
    trips.stuck = trips.start(trips.trip, "hotel", "unbook")
    assert app.tasks.stores.transport(app.engine, name="orders").delete_dead_letters() == 0
    assert_only_the_undo_is_left(app, trips)


@mysql_in_ci("each_app")
def test_purge_in_code_leaves_a_workflow_with_a_pending_undo(each_app, caplog):
    app = each_app

    @workflow(app)
    async def rent(flow):
        await step_with(flow, undo=app.calls.append)("deposit", lambda: "deposit")
        await flow.sleep("return", 86_400)

    async def purge_async():
        async with app.async_engine() as engine:
            return await app.tasks.stores.localqueue(engine, name="default").purge()

    rental = rent.send(app.engine)
    app.drain()
    rent.send(app.engine)

    if app.is_async:
        assert asyncio.run(purge_async()) == 1
    else:
        assert app.tasks.stores.localqueue(app.engine, name="default").purge() == 1

    assert f"purge has left the calls with pending undos: {rental.ref}." in caplog.text
    app.tasks.cancel(app.engine, rental)
    app.drain()
    assert app.calls == ["deposit"]


@only_sqlite
@pytest.mark.parametrize("line", ["cancel default:1", "dead-letters 1 --queue default --delete"])
def test_an_action_on_one_call_gives_up_its_undo(app, trips, line):
    assert f"runs none of these pending undos: '<flight>' of {trips.stuck.ref}." in command(app, line).stderr
    assert [call.ref for call in app.tasks.find(app.engine, state="dead")] == [trips.plain.ref]


@only_sqlite
def test_a_queue_without_tasks_is_cleaned(app):
    qstore.migrate.upgrade(app.engine, naming=qstore.Naming("other_"), stores=["localqueue"])
    plain = qstore.LocalQueueRepository(app.engine, naming=qstore.Naming("other_"))
    plain.send("text")
    plain.dead_letter(plain.receive()[0], "broken")
    assert ": 1 deleted\n" in command(app, "dead-letters --delete --yes --prefix other_").stdout
