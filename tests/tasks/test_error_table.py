"""Each row of the table of errors in docs/failures.md says what a worker does. The cells come from the page."""

import sqlite3
import threading
from contextlib import closing

import pytest
from sqlalchemy import NullPool, QueuePool, create_engine, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from tests.support.application import Note, message, only_sqlite
from tests.support.database_errors import fail, pragma
from tests.support.databases import empty_database
from tests.support.manual import DOCS, text_of
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.workflows import state_of

pytestmark = pytest.mark.slow

LONGER_THAN_ANY_DELAY = 120
FREE_CONFLICTS = 3


class Listed(Exception):
    pass


def table():
    """Return the cells of each row by the names of their columns, and the rows by their first cells."""
    section = text_of(DOCS / "failures.md").partition("\n#")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    header, *rows = [line.strip("| ").split(" | ") for line in lines]
    return {row[0]: dict(zip(header, row, strict=True)) for row in rows}


class Trial:
    """Runs calls whose first runs meet one kind of error."""

    def __init__(self, app, provoke, time_out, directory):
        self.app = app
        self.provoke = provoke
        self.time_out = time_out
        self.directory = directory
        self.tasks_defined = 0
        self.options = {"atomic": False, "retry_on": Listed}
        self.has_failed = threading.Event()

    def run(self, *, is_workflow, failures=1, **options):
        """Run a call to its end. Afterwards, `attempts` has the number of the attempt of each run that has begun."""
        self.attempts = []
        self.is_undone = False
        self.tasks_defined += 1

        def work(session):
            self.has_failed = threading.Event()
            self.attempts.append(message().attempt)
            if len(self.attempts) <= failures:
                self.provoke(self, session)

        options = {"retry_delay": 0, "keep_result": 86_400} | self.options | options
        is_workflow = is_workflow and options.get("atomic") is False  # an atomic task cannot have steps

        @self.app.task(name=f"trip{self.tasks_defined}", **options)
        def trip(session: Session) -> None:
            if not is_workflow:
                work(session)
                return
            steps.options(undo=self._undo).run("flight", lambda: 1)
            steps.sleep("until the next run", 1)  # a crash can then come after a finished step
            steps.run("hotel", work, session)

        call = trip.send(self.app.engine)
        if is_workflow:
            self._drain()
        if self.provoke is crash:
            self.attempts.append(1)
            assert self.app.queue("default").receive(1)  # by a worker that never returns
            self.app.clock.advance(LONGER_THAN_ANY_DELAY)
        for _ in range(failures + 1):
            self._drain()
            self.state = state_of(self.app, call)
            if self.state != "queued":
                break
        self.failed_attempts = self.app.tasks.status(self.app.engine, call).attempts

    def hang(self):
        """Block the run until the worker has given it up."""
        assert self.has_failed.wait(30)

    def _undo(self, _result):
        self.is_undone = True

    def _drain(self):
        grace = 0 if self.provoke is shutdown else 25
        self.worker = self.app.tasks.worker(self.app.sessions, grace=grace, on_event=self._note_failure)
        self.worker.drain()
        self.app.clock.advance(LONGER_THAN_ANY_DELAY)

    def _note_failure(self, event):
        if event.error is not None:
            self.has_failed.set()


def raising(error, **arguments):
    def provoke(_trial, _session):
        raise error(**arguments)

    return provoke


def fail_after_commit(trial, session):
    session.add(Note(text=f"mail {trial.tasks_defined}"))
    session.commit()
    raise KeyError


def failing(kind):
    return lambda _, session: fail(session.connection(), kind)


def exceed_timeout(trial, _session):
    trial.time_out()
    trial.hang()


def crash(_trial, _session):
    """Stands for a run that never ends. `Trial.run` claims the call in its place."""


def shutdown(trial, _session):
    trial.worker.stop()
    trial.hang()


def misuse(_trial, _session):
    steps.run("flight", int)
    steps.run("flight", int)


def write_to_locked_file(path):
    impatient = create_engine(f"sqlite:///{path}", poolclass=NullPool, connect_args={"timeout": 0})
    with closing(sqlite3.connect(path)) as request, impatient.begin() as connection:
        request.execute("BEGIN IMMEDIATE")
        connection.execute(text("CREATE TABLE paid (id)"))


def locked_file(trial, _session):
    write_to_locked_file(trial.app.engine.url.database)


def other_locked_file(trial, _session):
    write_to_locked_file(trial.directory / "other.sqlite")


def empty_pool(trial, _session):
    small = create_engine(trial.app.engine.url, poolclass=QueuePool, pool_size=1, max_overflow=0, pool_timeout=0.001)
    try:
        with small.connect():
            small.connect()
    finally:
        small.dispose()


def lost_connection(_trial, session):
    session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))


def fill_store(app, connection):
    with pragma(connection, "max_page_count", 1):
        app.tasks.stores.localkv(connection).put("key", bytes(60_000))


def full_store(trial, session):
    fill_store(trial.app, session.connection())


def other_lost_connection(trial, _session):
    with empty_database("postgresql", trial.directory) as engine, engine.begin() as connection:
        lost_connection(trial, connection)


def other_full_store(trial, _session):
    with empty_database("sqlite", trial.directory / "other.sqlite") as engine:
        trial.app.base.metadata.create_all(engine)
        with engine.begin() as connection:
            fill_store(trial.app, connection)


def from_outage(_trial, session):
    try:
        fail(session.connection(), "read-only")
    except SQLAlchemyError as error:
        raise KeyError from error


def other_read_only_file(trial, _session):
    with empty_database("sqlite", trial.directory / "other.sqlite") as engine, engine.begin() as connection:
        fail(connection, "read-only")


SQLITE = ["sqlite"]
SERVERS = [POSTGRESQL, MYSQL]

ERRORS = {
    "an exception that `retry_on` lists": (raising(Listed), SQLITE),
    "any other exception": (raising(KeyError), SQLITE),
    "any failure": (fail_after_commit, [*SQLITE, *SERVERS]),
    "`Reject`": (raising(qstore.Reject), SQLITE),
    "`Retry`": (raising(qstore.Retry), SQLITE),
    "`Retry(count=False)`": (raising(qstore.Retry, count=False), SQLITE),
    "a `TimeoutError`": (raising(TimeoutError), SQLITE),
    "the task exceeds": (exceed_timeout, SQLITE),
    "a crash": (crash, SQLITE),
    "a shutdown": (shutdown, SQLITE),
    "a shutdown whose grace period ends, with `max_attempts=1`": (shutdown, SQLITE),
    "`StepMisuse`": (misuse, SQLITE),
    "outage: a conflict": (failing("deadlock"), SERVERS),
    "outage: a lock timeout on SQLite": (locked_file, SQLITE),
    "outage: a lock timeout on a server": (failing("lock timeout"), SERVERS),
    "outage: the pool": (empty_pool, SQLITE),
    "outage: a lost or refused": (lost_connection, [POSTGRESQL]),
    "outage: `StoreBusy`": (full_store, SQLITE),
    "outage: a read-only database": (failing("read-only"), [*SQLITE, *SERVERS]),
    "an exception that you raise `from`": (from_outage, SQLITE),
    "another database: a conflict": (other_locked_file, SQLITE),
    "another database: a lost or refused": (other_lost_connection, [POSTGRESQL]),
    "another database: any other": (other_read_only_file, SQLITE),
}
"""For the beginning of each row: how a run meets that error, and on which databases."""

OPTIONS: dict[str, dict[str, object]] = {
    "any failure": {},
    "a shutdown whose grace period ends, with `max_attempts=1`": {"atomic": False, "max_attempts": 1},
}
"""The options of the task, for the rows that name them."""


def cases():
    for beginning, (_, databases) in ERRORS.items():
        for database in databases:
            parameter = pytest.param(database) if isinstance(database, str) else database
            [name] = parameter.values
            yield pytest.param(name, beginning, marks=parameter.marks, id=f"{name}-{beginning}")


def is_retried(trial, **options):
    """Return the cell that says whether a task without steps and a workflow run again."""
    trial.run(is_workflow=False, **options)
    of_task = trial.state
    trial.run(is_workflow=True, **options)
    cells = {("succeeded", "succeeded"): "yes", ("dead", "dead"): "no", ("dead", "succeeded"): "only in a workflow"}
    return cells[of_task, trial.state]


def counts_as_attempt(trial):
    trial.run(is_workflow=False)
    if trial.state == "dead":
        return "yes" if trial.failed_attempts == 1 else "no"
    if trial.attempts == [1, 2]:
        return "yes"
    trial.run(is_workflow=False, failures=FREE_CONFLICTS + 1)
    return {(1, 1, 1, 1, 2): "the fourth in a row", (1, 1, 1, 1, 1): "no"}[tuple(trial.attempts)]


def starts_undos(trial):
    trial.run(is_workflow=True, max_attempts=1)
    return "yes" if trial.is_undone else "no"


def test_each_row_has_a_case():
    rows = list(table())
    assert len(rows) == len(ERRORS)
    assert [row for row, beginning in zip(rows, ERRORS, strict=True) if not row.startswith(beginning)] == []


@pytest.mark.parametrize(("app", "beginning"), list(cases()), indirect=["app"])
def test_a_worker_does_what_the_row_says(app, beginning, time_out, tmp_path):
    row = next(cells for error, cells in table().items() if error.startswith(beginning))
    provoke, _ = ERRORS[beginning]
    trial = Trial(app, provoke, time_out, tmp_path)
    trial.options = OPTIONS.get(beginning, trial.options)

    assert is_retried(trial) == row["retried"]
    assert is_retried(trial, retry_on=()) == row["retried with `retry_on=()`"]
    assert starts_undos(trial) == row["starts undos"]
    assert counts_as_attempt(trial) == row["counts as an attempt"]


@only_sqlite
@pytest.mark.parametrize("provoke", [locked_file, empty_pool])
def test_an_uncounted_error_counts_with_a_single_attempt_or_after_a_commit(app, provoke, time_out, tmp_path):
    def commit_first(trial, session):
        session.add(Note(text="paid"))
        session.commit()
        provoke(trial, session)

    trial = Trial(app, provoke, time_out, tmp_path)
    trial.run(is_workflow=False, max_attempts=1)
    assert trial.state == "dead"

    trial.provoke = commit_first
    trial.run(is_workflow=False)
    assert trial.attempts == [1, 2]


@only_sqlite
def test_a_full_store_in_another_database_is_an_outage(app, time_out, tmp_path):
    assert starts_undos(Trial(app, other_full_store, time_out, tmp_path)) == "no"


@only_sqlite
def test_a_pools_timeout_beside_a_connection_is_treated_like_a_lost_connection(app, time_out, tmp_path):
    def need_second_connection(trial, session):
        session.execute(text("SELECT 1"))
        empty_pool(trial, session)

    trial = Trial(app, need_second_connection, time_out, tmp_path)

    assert is_retried(trial, retry_on=()) == "yes"
    assert counts_as_attempt(trial) == "yes"


@only_sqlite
def test_a_shutdown_in_the_last_of_several_attempts_is_retried(app, time_out, tmp_path):
    trial = Trial(app, shutdown, time_out, tmp_path)

    trial.run(is_workflow=False, failures=2, max_attempts=2)

    assert trial.attempts == [1, 2, 3]


@pytest.mark.parametrize("app", [POSTGRESQL], indirect=True)
def test_a_refused_connection_is_treated_like_a_lost_one(app, time_out, tmp_path):
    def connect(_trial, _session):
        create_engine(app.engine.url.set(username="nobody"), poolclass=NullPool).connect()

    trial = Trial(app, connect, time_out, tmp_path)

    assert is_retried(trial, retry_on=()) == "yes"
    assert starts_undos(trial) == "no"
