"""A call that waits for other calls reports how many have ended."""

import json
import time

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

import qstore
from qstore import Progress, steps
from tests.calls.commands import command
from tests.support.application import only_sqlite
from tests.support.dashboard_pages import browsing
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

DAY = 86_400


def progress(app, call):
    return app.tasks.status(app.engine, call).progress


def batch_with_one_of_three_left(app):
    record = app.recorder()
    parts = [record.options(delay=DAY).send(app.engine), record.send(app.engine)]
    parts.append(record.options(queue="reports").send(app.engine))
    batch = record.options(after=parts).send(app.engine, "done")
    assert progress(app, batch) == Progress(0, 3)
    app.drain()
    return batch


@mysql_in_ci("app")
def test_the_status_counts_the_dependencies_that_have_ended(app):
    batch = batch_with_one_of_three_left(app)
    assert progress(app, batch) == Progress(2, 3)
    assert [call.progress for call in app.tasks.find(app.engine, state="queued")] == [None, None]

    app.clock.advance(DAY + 1)
    app.drain()
    assert app.calls[-1] == "done"
    assert progress(app, batch) is None


@pytest.mark.parametrize(("despite_dead", "ended"), [(False, 0), (True, 1)])
def test_a_dead_dependency_has_ended_only_if_the_call_starts_despite_it(app, despite_dead, ended):
    record = app.recorder()

    @app.task()
    def fail() -> None:
        raise qstore.Reject("no address")

    parts = [fail.send(app.engine), record.options(delay=DAY).send(app.engine)]
    batch = record.options(after=parts, despite_dead=despite_dead).send(app.engine)
    app.drain()
    assert progress(app, batch) == Progress(ended, 2)


def test_a_workflow_counts_the_calls_that_it_waits_for(app):
    record = app.recorder()
    parts = [record.options(delay=DAY).send(app.engine).ref, record.send(app.engine).ref]

    @app.task(atomic=False)
    def album(session: Session) -> None:
        steps.wait_for("parts", parts)

    workflow = album.send(app.engine)
    app.drain()
    assert progress(app, workflow) == Progress(1, 2)


@only_sqlite
def test_a_row_of_an_earlier_release_has_no_progress(app):
    batch = batch_with_one_of_three_left(app)
    with app.engine.begin() as connection:
        connection.execute(text("UPDATE qstore_activity_parked SET waits_for = 'the call default:1, and up to 1 more'"))
    assert progress(app, batch) is None


@only_sqlite
def test_the_command_and_the_page_show_the_progress(app):
    app.clock.advance(time.time() - app.clock())  # they use the real time
    batch = batch_with_one_of_three_left(app)
    assert "progress: 2 of 3" in command(app, f"calls {batch.ref}").stdout
    assert json.loads(command(app, f"calls {batch.ref} --json").stdout)["progress"]["done"] == 2
    with browsing(app.engine) as visit:
        assert "2 of 3" in visit(f"call?ref={batch.ref}").text
