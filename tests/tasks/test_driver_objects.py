"""A task can use the cursors, errors and statements of its driver as on a plain session."""

import pytest
from psycopg import sql
from sqlalchemy import event, insert, select, text
from sqlalchemy.exc import DBAPIError, OperationalError
from sqlalchemy.orm import Session

from qstore.worker.session_rules import CLOSED_BY_TASK
from tests.support.application import Note, only_sqlite

pytestmark = pytest.mark.slow

NUMBERS = "SELECT 1 AS n UNION ALL SELECT 2 UNION ALL SELECT 3 UNION ALL SELECT 4"
FAILS_AT_THE_FOURTH_ROW = text(f"SELECT json(iif(n = 4, 'broken', n)) FROM ({NUMBERS})")


def run(app, work, *, after_commit=False):
    """Return the result of a function of the task's session. The call must succeed."""

    @app.task(max_attempts=1)
    def job(session: Session) -> None:
        if after_commit:
            session.add(Note(text="first"))
            session.commit()
        app.calls.append(work(session))

    job.send(app.engine)
    app.drain()
    assert app.reasons() == []
    [result] = app.calls
    return result


def iterate_cursor(session):
    cursor = session.execute(text(NUMBERS)).cursor
    return next(cursor), list(cursor), cursor.arraysize


def commit_beside_a_closed_cursor(session):
    result = session.execute(text(NUMBERS))
    cursor = result.cursor
    name = cursor.description[0][0]
    rows = result.all()
    session.commit()
    return name, rows


def commit_after_a_failed_fetch(session):
    result = session.execute(FAILS_AT_THE_FOURTH_ROW)
    with pytest.raises(OperationalError, match="malformed JSON"):
        result.all()
    session.commit()
    return result.closed


def read_until_the_error(session):
    result = session.scalars(FAILS_AT_THE_FOURTH_ROW)
    session.commit()
    rows = []
    with pytest.raises(OperationalError, match="malformed JSON"):
        rows.extend(result)
    return rows


@only_sqlite
@pytest.mark.parametrize("after_commit", [False, True])
@pytest.mark.parametrize(
    "work", [iterate_cursor, commit_beside_a_closed_cursor, commit_after_a_failed_fetch, read_until_the_error]
)
def test_a_cursor_on_sqlite_behaves_as_on_a_plain_session(app, work, after_commit):
    with app.sessions() as session:
        expected = work(session)
    assert run(app, work, after_commit=after_commit) == expected


def test_a_listener_gets_sqlalchemys_own_execution_options(app):
    def write(session):
        options = []

        def note(_connection, _cursor, _statement, _parameters, context, _many):
            options.append(context.execution_options.union({"traced": True}))

        event.listen(session.connection(), "before_cursor_execute", note)
        session.execute(insert(Note).values(text="stored"))
        return options[0]["traced"]

    assert run(app, write)


def on(database):
    return pytest.mark.parametrize("app", [pytest.param(database, marks=getattr(pytest.mark, database))], indirect=True)


@on("postgresql")
def test_an_error_in_the_rest_of_a_stream_is_sqlalchemys(app):
    def commit_in_stream(session):
        query = text("SELECT 1 / (n - 50) FROM generate_series(1, 60) AS n").execution_options(yield_per=2)
        result = session.execute(query)
        with pytest.raises(DBAPIError, match="division by zero"):
            session.commit()
        session.rollback()
        result.close()

    run(app, commit_in_stream)


def insert_composed(session):

    statement = sql.SQL("INSERT INTO {} (text) VALUES ('stored')").format(sql.Identifier("notes"))
    session.connection().exec_driver_sql(statement)


@on("postgresql")
def test_a_task_can_run_a_statement_that_psycopg_has_composed(app):
    run(app, insert_composed)
    assert app.notes() == ["stored"]


@on("postgresql")
def test_a_close_after_a_composed_write_is_refused(app):
    @app.task()
    def job(session: Session) -> None:
        with session:
            insert_composed(session)

    job.send(app.engine)
    app.drain()
    [reason] = app.reasons()
    assert CLOSED_BY_TASK in reason


@on("mysql")
def test_a_task_can_close_its_session_after_do(app):
    def release(session):
        with session:
            session.execute(select(Note))
            session.execute(text("DO release_lock('report')"))

    run(app, release)
