"""On PostgreSQL, no retry repeats an SQL script that has committed."""

from contextlib import suppress

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore.worker.sessions.attempt import ENDED_IN_SCRIPT
from tests.support.marks import on_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("app", [on_postgresql("postgresql")], indirect=True)]

INSERT = "INSERT INTO notes (text) VALUES ('booked');"
COMMITTING = f"BEGIN; {INSERT} COMMIT;"


def state_after(app, work, *, driver="psycopg", **options):
    @app.tasks.task(name="work", retry_delay=0, max_attempts=2, **options)
    def run(session: Session) -> None:
        app.calls.append("run")
        work(session)

    call = run.send(app.engine)
    engine = create_engine(app.engine.url.set(drivername=f"postgresql+{driver}"))
    try:
        app.tasks.worker(sessionmaker(engine)).drain()
    finally:
        engine.dispose()
    return app.tasks.status(app.engine, call).state


@pytest.mark.parametrize("options", [{}, {"atomic": True}], ids=["default", "atomic"])
@pytest.mark.parametrize("then", [Session.flush, Session.commit, Session.rollback])
def test_an_error_after_a_script_with_commit_is_final(app, then, options):
    def work(session):
        session.execute(text(COMMITTING))
        then(session)
        raise OSError("no network")

    assert state_after(app, work, **options) == "dead"
    assert app.calls == ["run"]
    assert app.notes() == ["booked"]
    [reason] = app.reasons()
    assert "no network" in reason
    assert ENDED_IN_SCRIPT in reason


def test_a_task_cannot_ask_for_a_retry_after_a_script_with_commit(app):
    def work(session):
        session.execute(text(COMMITTING))
        raise qstore.Retry(0)

    assert state_after(app, work) == "dead"
    assert app.calls == ["run"]
    assert app.notes() == ["booked"]


def test_a_script_that_fails_after_its_commit_is_not_repeated(app):
    assert state_after(app, lambda session: session.execute(text(f"{COMMITTING} SELECT 1 / 0"))) == "dead"
    assert app.calls == ["run"]
    assert app.notes() == ["booked"]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_script_with_commit_succeeds(app, driver):
    pytest.importorskip(driver, reason="the extra test-all contains it")
    assert state_after(app, lambda session: session.execute(text(COMMITTING)), driver=driver) == "succeeded"
    assert app.calls == ["run"]
    assert app.notes() == ["booked"]


@pytest.mark.parametrize(
    "script",
    [INSERT * 2, f"BEGIN; {INSERT} SELECT 1 / 0; COMMIT;", f"{INSERT} SELECT :missing"],
    ids=["plain", "failed", "unsent"],
)
def test_a_script_that_has_not_committed_keeps_the_retries(app, script):
    def work(session):
        with suppress(DBAPIError):
            session.execute(text(script))
        raise OSError("no network")

    state_after(app, work)
    assert app.calls == ["run", "run"]
    assert app.notes() == []
