"""The rules of docs/coming-from.md for a job that keeps its own sessions."""

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import qstore
from qstore.queues.reasons import COMMITS_STORED
from qstore.worker.sessions.attempt import BLOCKED_BY_ITSELF
from tests.support.application import Note, message, notes_in, only_sqlite

pytestmark = pytest.mark.slow


def commit_and_fail_once(session):
    attempt = message().attempt
    session.add(Note(text=f"attempt {attempt}"))
    session.commit()
    if attempt == 1:
        raise ConnectionError


def test_a_retry_repeats_the_commit_of_a_jobs_own_session(app):
    @app.task(retry_delay=0)
    def job() -> None:
        with app.sessions() as session:
            commit_and_fail_once(session)

    job.send(app.engine)
    app.drain()
    assert app.notes() == ["attempt 1", "attempt 2"]
    assert app.reasons() == []


def test_a_job_without_retries_commits_once(app):
    @app.task(retry_on=(), retry_delay=0)
    def job() -> None:
        with app.sessions() as session:
            commit_and_fail_once(session)

    job.send(app.engine)
    app.drain()
    assert app.notes() == ["attempt 1"]
    assert app.reasons() == ["ConnectionError"]


def test_a_job_sends_on_its_session_before_the_commit_or_on_the_engine_after_it(app):
    record = app.recorder()

    @app.task()
    def job() -> None:
        with app.sessions() as session:
            record.send(session, "before the commit")
            session.commit()
            record.send(app.engine, "on the engine")
            record.send(session, "after the last commit")

    job.send(app.engine)
    app.drain()
    assert app.calls == ["before the commit", "on the engine"]


@pytest.fixture
def impatient_sessions(app):
    """Sessions that do not wait for a lock. A job that must succeed cannot use them: its worker takes locks too."""
    engine = create_engine(app.engine.url, connect_args={"timeout": 0})
    yield sessionmaker(engine)
    engine.dispose()


@only_sqlite
def test_on_sqlite_a_job_that_also_uses_the_tasks_session_blocks_itself(app, impatient_sessions):
    @app.task(max_attempts=1)
    def job(session: Session) -> None:
        notes_in(session)
        with impatient_sessions.begin() as own:
            own.add(Note(text="blocked"))

    job.send(app.engine)
    app.drain()
    [reason] = app.reasons()
    assert BLOCKED_BY_ITSELF in reason
    assert app.notes() == []


@only_sqlite
def test_on_sqlite_a_job_can_commit_its_own_session_before_it_uses_the_tasks(app):
    @app.task(retry_delay=0)
    def job(session: Session) -> None:
        with app.sessions() as own:
            commit_and_fail_once(own)
        session.add(Note(text="booked"))

    job.send(app.engine)
    app.drain()
    assert app.notes() == ["attempt 1", "attempt 2", "booked"]


@only_sqlite
def test_on_sqlite_a_test_needs_a_worker_because_drain_holds_the_write_lock(app, impatient_sessions):
    session_local = impatient_sessions

    @app.task()
    def job() -> None:
        with session_local.begin() as session:
            session.add(Note(text="stored"))

    job.send(app.engine)
    with app.sessions() as session, pytest.raises(OperationalError, match="database is locked"):
        app.tasks.drain(session)
    session_local = app.sessions
    assert app.drain() == 1
    assert app.notes() == ["stored"]


def run_with_the_workers_session(app, way, **options):
    """Run a job whose `with SessionLocal()` gets the worker's scoped session, or is handed the task's session."""
    scoped = scoped_session(app.sessions)
    session_local = scoped if way == "scoped" else qstore.current_session

    @app.task(retry_delay=0, **options)
    def job() -> None:
        with session_local() as session:
            commit_and_fail_once(session)

    job.send(app.engine)
    app.tasks.worker(scoped if way == "scoped" else app.sessions).drain()


@pytest.mark.parametrize("way", ["scoped", "handed over"])
def test_a_commit_of_the_workers_session_ends_the_retries(app, way):
    run_with_the_workers_session(app, way)
    [reason] = app.reasons()
    assert COMMITS_STORED in reason
    assert app.notes() == ["attempt 1"]


@pytest.mark.parametrize("way", ["scoped", "handed over"])
def test_with_atomic_false_the_workers_session_is_like_a_jobs_own(app, way):
    run_with_the_workers_session(app, way, atomic=False)
    assert app.reasons() == []
    assert app.notes() == ["attempt 1", "attempt 2"]
