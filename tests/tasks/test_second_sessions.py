"""The commits of a scoped session's second session count as the task's, and do not disturb its main session."""

import gc
from contextlib import contextmanager
from contextvars import ContextVar
from weakref import WeakSet

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

from tests.support.application import Note, Own, notes_in, only_sqlite
from tests.support.marks import POSTGRESQL
from tests.support.workflows import state_of

pytestmark = pytest.mark.slow

scope = ContextVar("scope", default="main")


@contextmanager
def second_session(scoped):
    """Open a scope, as Flask's `app_context` does."""
    with scope.set("second"):
        try:
            yield scoped()
        finally:
            scoped.remove()


def commit_note(session, note):
    session.add(Note(text=note))
    session.commit()


def run(app, scoped, function):
    """Run one call of a function, and return its state."""
    call = app.task(retry_delay=0)(function).send(app.engine)
    app.tasks.worker(scoped).drain()
    return state_of(app, call)


@pytest.fixture
def archive(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/archive.sqlite")
    Own.metadata.create_all(engine)
    yield engine
    engine.dispose()


def test_a_commit_to_another_database_ends_the_retries_and_does_not_wait_for_the_main_session(app, archive):
    scoped = scoped_session(sessionmaker(app.engine, binds={Note: archive}), scope.get)

    def mail():
        app.tasks.localkv(scoped()).put("main", b"has written")
        with second_session(scoped) as session:
            commit_note(session, "logged")
        raise OSError("refused")

    assert run(app, scoped, mail) == "dead"
    [reason] = app.reasons()
    assert reason.startswith("OSError: refused")
    with sessionmaker(archive)() as session:
        assert notes_in(session) == ["logged"]


def test_a_later_commit_of_the_main_session_still_marks_the_call(app, archive):
    scoped = scoped_session(sessionmaker(app.engine, binds={Note: archive}), scope.get)

    def mail():
        with second_session(scoped) as session:
            commit_note(session, "logged")
        app.tasks.localkv(scoped()).put("main", b"has written")
        scoped.commit()
        app.calls.append(app.waiting()[0].payload.get("committed"))

    assert run(app, scoped, mail) == "succeeded"
    assert app.calls == [True]


@pytest.mark.parametrize("app", [POSTGRESQL], indirect=True)
def test_a_commit_is_no_conflict_for_the_snapshot_of_the_main_session(app):
    engine = app.engine.execution_options(isolation_level="REPEATABLE READ")
    scoped = scoped_session(sessionmaker(engine), scope.get)

    def mail():
        scoped.add(Note(text="main"))
        scoped.flush()
        with second_session(scoped) as session:
            commit_note(session, "second")

    assert run(app, scoped, mail) == "succeeded"
    assert sorted(app.notes()) == ["main", "second"]


@pytest.mark.parametrize("app", ["sqlite", POSTGRESQL], indirect=True)
def test_a_second_session_can_use_autocommit(app):
    scoped = scoped_session(app.sessions, scope.get)

    def clean_up():
        with second_session(scoped) as session:
            connection = session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
            connection.execute(text("VACUUM"))

    assert run(app, scoped, clean_up) == "succeeded"


@only_sqlite
def test_the_worker_keeps_no_removed_session(app):
    scoped = scoped_session(app.sessions, scope.get)
    sessions = WeakSet()

    def mail():
        for _ in range(3):
            with second_session(scoped) as session:
                sessions.add(session)
        del session
        gc.collect()
        app.calls.append(len(sessions))

    assert run(app, scoped, mail) == "succeeded"
    assert app.calls == [0]
