"""The rules of a task's session that `tests/sessions` cannot generate: other writers, handlers, and raw statements."""

import sqlite3
import threading
from contextlib import closing, suppress

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from qstore.backends.statement_kinds import Kind, classify
from qstore.worker.session_rules import CLOSED_BY_TASK, ENDED_WITHOUT_SESSION
from tests.support.application import Note, only_sqlite
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


def state_after(app, work, **options):
    @app.task(name="work", retry_delay=0, **options)
    def run(session: Session) -> None:
        app.calls.append("run")
        work(session)

    call = run.send(app.engine)
    app.drain()
    return app.tasks.status(app.engine, call).state


def add_note(session, text="added"):
    session.add(Note(text=text))
    session.flush()


def by_statement(session):
    session.execute(text("COMMIT"))


def by_rollback_of_the_connection(session):
    session.connection().rollback()


@mysql_in_ci("app")
@pytest.mark.parametrize("end", [by_statement, by_rollback_of_the_connection])
def test_only_the_session_can_end_the_transaction(app, end):
    def work(session):
        add_note(session)
        with suppress(Exception):
            end(session)
        app.calls.append("after the end")

    assert state_after(app, work) == "dead"
    assert app.reasons() == [ENDED_WITHOUT_SESSION]
    assert app.calls == ["run"]
    assert app.notes() == []


def fail(session):
    raise OSError("no network")


@only_sqlite
@pytest.mark.parametrize(
    "then", [lambda session: add_note(session, "later"), fail, lambda session: None], ids=["write", "error", "return"]
)
def test_a_call_is_dead_after_a_script_has_committed_its_transaction(app, then):
    def work(session):
        add_note(session)
        session.connection().connection.executescript("SELECT 1")
        then(session)

    assert state_after(app, work) == "dead"
    assert app.reasons() == [ENDED_WITHOUT_SESSION]
    assert app.notes() == ["added"]


def test_a_refusal_that_the_task_catches_still_makes_the_call_dead(app):
    def work(session):
        with suppress(BaseException), session:
            add_note(session)

    assert state_after(app, work) == "dead"
    assert app.reasons() == [CLOSED_BY_TASK]


@only_sqlite
def test_a_close_is_refused_after_a_write_whose_returned_rows_are_partly_read(app):
    def work(session):
        with session:
            result = session.execute(text("INSERT INTO notes (text) VALUES ('a'), ('b'), ('c') RETURNING text"))
            result.fetchone()

    assert state_after(app, work) == "dead"
    assert app.notes() == []


@mysql_in_ci("app")
def test_a_task_can_close_its_session_after_writes_whose_conditions_are_unmet(app):
    app.tasks.localkv(app.engine).put("done", b"yes")

    def work(session):
        with session:
            keys = app.tasks.localkv(session)
            assert not keys.put("done", b"again", if_not_exists=True)
            assert not keys.compare_and_set("done", b"no", b"again")
            assert not keys.delete("absent")
            assert keys.pop("absent") is None

    assert state_after(app, work) == "succeeded"


@only_sqlite
@pytest.mark.timing
def test_after_a_commit_a_task_waits_longer_than_the_timeout_of_the_write_lock(app):
    def work(session):
        add_note(session)
        session.commit()
        session.execute(text("SELECT 1"))
        session.connection().connection.execute("PRAGMA busy_timeout = 20")
        with closing(sqlite3.connect(app.engine.url.database, check_same_thread=False)) as other:
            other.execute("BEGIN IMMEDIATE")
            ending = threading.Timer(0.4, other.commit)
            ending.start()
            try:
                add_note(session, "later")
            finally:
                ending.join()

    assert state_after(app, work) == "succeeded"
    assert app.notes() == ["added", "later"]


@pytest.mark.parametrize(
    ("statement", "kind", "name"),
    [
        ('INSERT OR IGNORE INTO temp."Wanted" VALUES (1)', Kind.ROWS, "wanted"),
        ("/* why */ update or replace `notes` set a = 1", Kind.ROWS, "notes"),
        ("WITH w AS (SELECT 'delete it' FROM t FOR UPDATE ) SELECT 1", Kind.READ, None),
        ("WITH d AS (DELETE FROM t RETURNING 1) SELECT 1", Kind.HIDDEN_ROWS, None),
        ("CREATE LOCAL TEMP TABLE IF NOT EXISTS wanted (id int)", Kind.TEMPORARY_TABLE, "wanted"),
        ("CREATE TABLE temp (id int)", Kind.SCHEMA, "temp"),
        ("DROP TABLE IF EXISTS wanted", Kind.SCHEMA, "wanted"),
        ("ROLLBACK TO SAVEPOINT first;", Kind.ROLLBACK_TO, "first"),
        ("rollback", Kind.END, None),
    ],
)
def test_a_statement_is_classified_by_its_words(statement, kind, name):
    facts = classify(statement)
    assert facts.kind is kind
    assert facts.name == name
