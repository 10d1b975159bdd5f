"""When and how a task fetches the rest of a stream. `tests/sessions` compares the rows with a plain session."""

import pytest
from sqlalchemy import insert, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from qstore.compat.sqlalchemy.execution import OpenCursor
from tests.support.application import Note
from tests.support.marks import exhaustive, on_mysql

# PyMySQL warns about a stream that a task has left, also on a plain session.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Previous unbuffered result was left incomplete")]

only_mysql = pytest.mark.parametrize(
    "each_app", [on_mysql("mysql"), exhaustive(on_mysql("async mysql"))], indirect=True
)

TEXTS = list("abcdef")
STREAM = select(Note).order_by(Note.id).execution_options(yield_per=2)


def run(app, work, **options):
    """Run a function of the task's session, beside some notes. The call must succeed."""
    with app.engine.begin() as connection:
        connection.execute(insert(Note), [{"text": letter} for letter in TEXTS])

    @app.task(max_attempts=1, **options)
    def job(session: Session) -> None:
        work(session)

    job.send(app.engine)
    app.drain()
    assert app.reasons() == []


@only_mysql
@pytest.mark.parametrize("options", [{}, {"atomic": True}, {"atomic": False}], ids=["default", "atomic", "not atomic"])
def test_a_send_in_a_stream_skips_no_row(each_app, options):
    record = each_app.recorder()

    def work(session):
        for note in session.scalars(STREAM):
            record.send(session, note.text)

    run(each_app, work, **options)
    assert sorted(each_app.calls) == TEXTS


@only_mysql
def test_a_stream_that_is_closed_or_dropped_is_not_fetched(each_app, monkeypatch):
    fetched = []
    monkeypatch.setattr(OpenCursor, "fetch_rest", lambda cursor, *_, **__: fetched.append(not cursor._is_closed))

    def work(session):
        for _ in session.scalars(STREAM):
            break
        session.execute(select(1))
        closed = session.scalars(STREAM)
        next(closed)
        closed.close()
        session.execute(select(1))

    run(each_app, work)
    assert not any(fetched)


@only_mysql
def test_the_next_statement_raises_an_error_in_the_rest_of_a_stream(each_app):
    fails_at_last_row = "SELECT (SELECT 1 UNION SELECT 2 FROM DUAL WHERE notes.text = 'f') FROM notes ORDER BY id"

    def work(session):
        result = session.execute(text(fails_at_last_row).execution_options(yield_per=2))
        with pytest.raises(DBAPIError, match="more than 1 row"):
            session.execute(select(1))
        result.close()

    run(each_app, work)


@pytest.mark.parametrize("each_app", ["async sqlite"], indirect=True)
def test_an_async_commit_does_not_fetch_row_by_row(each_app, monkeypatch):
    def work(session):
        notes = session.scalars(STREAM)
        with monkeypatch.context() as patch:
            patch.delattr("aiosqlite.Cursor.fetchone")
            session.commit()
        each_app.calls.extend(note.text for note in notes)

    run(each_app, work)
    assert each_app.calls == TEXTS
