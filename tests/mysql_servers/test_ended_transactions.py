"""The server can roll back or commit a task's transaction, and go on in a new one."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from qstore.backends.statement_kinds import classify
from tests.support import mysql

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

both_workers = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])


def run(ledger, body, *, is_async=False, **options):
    """Run one call of `body(session)` in a worker, and return its status."""

    def sync(session: Session) -> None:
        body(session)

    async def awaited(session: AsyncSession) -> None:
        await session.run_sync(body)

    sent = ledger.tasks.task(**options)(awaited if is_async else sync).send(ledger.engine)
    if is_async:
        ledger.drain_async()
    else:
        ledger.drain()
    return ledger.status(sent)


def lose_a_deadlock(ledger, session):
    """The server rolls back the transaction that has changed fewer rows."""
    session.execute(text("INSERT INTO accounts VALUES (0)"))
    with mysql.connect(ledger.url) as other, other.cursor() as cursor, ThreadPoolExecutor(1) as thread:
        other.begin()
        cursor.executemany("INSERT INTO accounts VALUES (%s)", [(id,) for id in range(1, 200)])
        thread.submit(cursor.execute, "SELECT * FROM accounts WHERE id = 0 FOR UPDATE")
        session.execute(text("SELECT * FROM accounts WHERE id = 1 FOR UPDATE"))


def caught(ledger, session):
    with suppress(OperationalError):
        lose_a_deadlock(ledger, session)


def in_a_savepoint(ledger, session):
    with session.begin_nested():
        lose_a_deadlock(ledger, session)


def caught_around_a_savepoint(ledger, session):
    with suppress(Exception):
        in_a_savepoint(ledger, session)


def rolled_back_after_a_commit(ledger, session):
    session.commit()
    caught(ledger, session)
    session.rollback()


@both_workers
@pytest.mark.parametrize(
    ("deadlock", "atomic"),
    [
        *((deadlock, True) for deadlock in (lose_a_deadlock, caught, in_a_savepoint, caught_around_a_savepoint)),
        (rolled_back_after_a_commit, True),
        (caught, False),
        (in_a_savepoint, False),
    ],
)
def test_a_task_runs_again_after_a_deadlock(ledger, deadlock, atomic, is_async):
    runs = []

    def body(session):
        runs.append(1)
        ledger.note(session, "before")
        if len(runs) == 1:
            deadlock(ledger, session)
        ledger.note(session, "after")

    status = run(ledger, body, is_async=is_async, atomic=atomic)
    assert ledger.notes() == ["before", "after"]
    assert (status.state, status.attempts, len(runs)) == ("succeeded", 1, 2)


def test_a_step_that_has_caught_a_deadlock_gets_no_checkpoint(ledger):
    runs = []

    def step(session) -> None:
        runs.append(1)
        ledger.note(session, "before")
        if len(runs) == 1:
            caught(ledger, session)
        ledger.note(session, "after")

    assert run(ledger, lambda session: steps.run("step", step, session), atomic=False).state == "succeeded"
    assert ledger.notes() == ["before", "after"]


@pytest.mark.parametrize("atomic", [True, False])
def test_a_task_can_roll_back_after_a_deadlock_and_begin_again(ledger, atomic):
    def body(session):
        ledger.note(session, "dropped")
        caught(ledger, session)
        session.rollback()
        ledger.note(session, "kept")

    assert run(ledger, body, atomic=atomic).state == "succeeded"
    assert ledger.notes() == ["kept"]


@both_workers
@pytest.mark.parametrize("atomic", [True, False])
def test_ddl_is_refused_only_in_an_atomic_task(ledger, atomic, is_async):
    def body(session):
        ledger.note(session, "before")
        session.commit()
        session.execute(text("TRUNCATE accounts"))
        session.execute(text("TRUNCATE accounts"))

    status = run(ledger, body, is_async=is_async, atomic=atomic)
    assert (status.state, ledger.notes()) == (("dead", []) if atomic else ("succeeded", ["before"]))
    assert ("expected no TRUNCATE" in (status.error or "")) == atomic


def test_ddl_does_not_commit_the_rows_of_a_step_without_its_checkpoint(ledger):
    def step(session) -> None:
        ledger.note(session, "before")
        session.execute(text("TRUNCATE accounts"))

    status = run(ledger, lambda session: steps.run("step", step, session), atomic=False)
    assert "session.commit() first" in status.error
    assert ledger.notes() == []


@pytest.mark.parametrize("atomic", [True, False])
def test_lock_tables_is_refused(ledger, atomic):
    status = run(ledger, lambda session: session.execute(text("LOCK TABLES accounts WRITE")), atomic=atomic)
    assert "engine.connect()" in status.error


@both_workers
def test_a_task_can_leave_a_savepoint_open(ledger, is_async):
    def body(session):
        session.begin_nested()
        ledger.note(session, "inside")

    assert run(ledger, body, is_async=is_async).state == "succeeded"
    assert ledger.notes() == ["inside"]


def test_drain_refuses_ddl_as_a_worker_does(ledger):
    @ledger.tasks.task
    def empty(session: Session) -> None:
        session.execute(text("TRUNCATE accounts"))

    with ledger.requests() as session:
        ledger.note(session, "of the test")
        empty.send(session)
        with pytest.raises(qstore.QstoreError, match="expected no TRUNCATE"):
            ledger.tasks.drain(session)
        assert ledger.notes() == []
        session.execute(text("TRUNCATE accounts"))


@both_workers
@pytest.mark.parametrize("then", ["returns", "fails", "rolls back", "commits"])
def test_a_call_is_dead_at_once_if_a_procedure_has_committed(ledger, then, is_async):
    def body(session):
        ledger.note(session, "before")
        if then == "commits":
            session.commit()
        session.execute(text("CALL rebuild()"))
        ledger.note(session, "after")
        if then == "fails":
            raise KeyError
        if then == "rolls back":
            session.rollback()
        if then == "commits":
            session.commit()

    status = run(ledger, body, is_async=is_async, atomic=True)
    assert (status.state, status.attempts, ledger.notes()) == ("dead", 1, ["before"])
    assert "procedure with DDL or COMMIT" in status.error


def test_other_procedures_errors_and_temporary_tables_stay_in_the_transaction(ledger):
    runs = []

    def body(session):
        runs.append(1)
        session.execute(text("CALL add_note()"))
        session.execute(text("CREATE TEMPORARY TABLE scratch (id INT PRIMARY KEY)"))
        with suppress(IntegrityError):
            session.execute(text("INSERT INTO accounts VALUES (1), (1)"))
        assert len(runs) > 1

    status = run(ledger, body)
    assert (status.state, status.attempts, ledger.notes()) == ("succeeded", 2, ["procedure"])


def test_the_history_has_no_value_of_a_duplicate_entry(ledger):
    secret = {"id": 987654}
    run(ledger, lambda session: session.execute(text("INSERT INTO accounts VALUES (:id), (:id)"), secret))
    history = str(mysql.rows(ledger.url, "SELECT error, traceback FROM qstore_activity_attempts"))
    assert "Duplicate entry hidden for key" in history
    assert "987654" not in history


def test_the_kinds_of_statements():
    for statement, expected in {
        "\n create table t (a int)": ("CREATE", True),
        "/* why */ -- and\n# how\nAlter table t": ("ALTER", True),
        "/*!40000 ALTER TABLE t DISABLE KEYS */": ("ALTER", True),
        "COMMIT": ("COMMIT", True),
        "SET @@autocommit=1": ("SET autocommit", False),
        "DROP /* only */ TEMPORARY TABLE t": (None, True),
        "(SELECT 'DROP') UNION (SELECT 1)": (None, False),
        "WITH w AS (SELECT updated_at FROM t) SELECT * FROM w": (None, False),
        "WITH w AS (SELECT 1) DELETE FROM t": (None, True),
        "CALL p()": (None, True),
    }.items():
        facts = classify(statement)
        assert (facts.commits_on_mysql, facts.may_write) == expected, statement
