"""Which errors are an outage of the queue's database, and which stay the application's own.

`tests/outages` lets each statement of a call fail. Here, the task's code raises the errors, mostly as a server's own.
"""

import sqlite3
from contextlib import ExitStack, closing

import pytest
from sqlalchemy import NullPool, QueuePool, create_engine, event, insert, select, text
from sqlalchemy.exc import DBAPIError, SQLAlchemyError
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from qstore.backends import identity
from tests.support.application import Note, message
from tests.support.database_errors import fail, failing_statement, pragma
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed
from tests.support.workflows import state_of

pytestmark = pytest.mark.slow

each_database = pytest.mark.parametrize("app", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
each_server = pytest.mark.parametrize("app", [POSTGRESQL, MYSQL], indirect=True)


class RepositoryError(Exception):
    pass


class BankDown(Exception):
    pass


def wrapped(action):
    """Return a function that turns each error of an action into an error of the application."""

    def call(session):
        try:
            action(session)
        except (SQLAlchemyError, qstore.QstoreError) as error:
            raise RepositoryError from error

    return call


def read_only(session):
    fail(session.connection(), "read-only")


def run_task(app, action, **options):
    """Run a task without steps whose first run does the action. Returns the state of its call."""

    @app.task(atomic=False, retry_delay=0, keep_result=60, **options)
    def charge(session: Session) -> None:
        app.calls.append("charged")
        if len(app.calls) == 1:
            action(session)

    call = charge.send(app.engine)
    app.drain()
    return state_of(app, call)


def run_workflow(app, action, **options):
    """Run a workflow whose second step does the action in its first run. Returns the steps that have run."""

    def card(session):
        app.calls.append("card")
        if app.calls.count("card") == 1:
            action(session)

    @app.task(**{"atomic": False, "retry_delay": 0, "retry_on": BankDown} | options)
    def trip(session: Session) -> None:
        steps.options(undo=lambda _: app.calls.append("undo")).run("flight", lambda: 1)
        try:
            steps.run("card", card, session)
        except Exception:  # noqa: BLE001  as applications do
            steps.run("invoice", app.calls.append, "fallback")

    trip.send(app.engine)
    app.drain()
    return app.calls


RETRIED = ["card", "card"]
FALLBACK = ["card", "fallback"]


@pytest.fixture
def engine_for():
    """Return a function like `create_engine`, whose engines are closed after the test."""
    with ExitStack() as stack:

        def create(url, **options):
            engine = create_engine(url, **options)
            stack.callback(engine.dispose)
            return engine

        yield create


@pytest.fixture
def other_engine(app, tmp_path):
    with empty_database(app.engine.name, tmp_path / "other.sqlite") as engine:
        yield engine


# Outages


@each_database
@pytest.mark.parametrize("kind", ["read-only", "full disk"])
def test_an_outage_is_retried_although_retry_on_does_not_list_it(app, kind):
    assert run_task(app, lambda session: fail(session.connection(), kind), retry_on=BankDown) == "succeeded"


@each_database
def test_a_handler_is_retried_after_an_outage_too(app):
    def handle(session, message):
        app.calls.append(message.id)
        if len(app.calls) == 1:
            read_only(session)

    app.put("default", order=1)
    options = {"session": app.sessions, "atomic": False, "retry_delay": 0}
    only_bank = qstore.MessageOptions(retry_on=BankDown)
    qstore.Worker(app.queue("default"), handle, options_for=lambda _: only_bank, **options).drain()
    assert len(app.calls) == 2
    assert app.reasons() == []


@each_server
@pytest.mark.parametrize("kind", ["read-only", "full disk", "lock timeout", "deadlock", "no memory"])
def test_an_error_from_an_outage_of_a_server_starts_no_fallback(app, kind):
    assert run_workflow(app, wrapped(lambda session: fail(session.connection(), kind))) == RETRIED


@pytest.mark.parametrize("app", [MYSQL], indirect=True)
def test_an_error_from_a_read_only_schema_starts_no_fallback(app):
    """MySQL has a number of its own for `ALTER DATABASE … READ ONLY = 1`, which MariaDB lacks."""
    write = text("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 3989, MESSAGE_TEXT = 'Schema is in read only mode.'")
    assert run_workflow(app, lambda session: session.execute(write)) == RETRIED


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
@pytest.mark.parametrize("kind", ["read-only", "full disk"])
def test_an_error_from_an_outage_of_sqlite_starts_no_fallback(app, kind):
    assert run_workflow(app, wrapped(lambda session: fail(session.connection(), kind))) == RETRIED


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
@pytest.mark.parametrize("writer", ["application", "store"])
def test_an_error_from_a_locked_file_starts_no_fallback(app, engine_for, writer):
    impatient = engine_for(app.engine.url, connect_args={"timeout": 0})

    def write(session):
        with closing(sqlite3.connect(app.engine.url.database)) as request, impatient.begin() as connection:
            request.execute("BEGIN IMMEDIATE")
            if writer == "store":
                app.tasks.stores.localkv(connection).put("key", b"value")
            else:
                connection.execute(insert(Note).values(text="paid"))

    assert run_workflow(app, wrapped(write)) == RETRIED


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_an_error_from_store_busy_starts_no_fallback_whatever_its_cause(app):
    def time_out(*_):
        raise qstore.StoreBusy("repeat the call")

    def write(session):
        event.listen(session.connection(), "before_cursor_execute", time_out)
        session.execute(insert(Note).values(text="paid"))

    assert run_workflow(app, wrapped(write)) == RETRIED


@each_server
def test_an_error_from_a_lost_connection_starts_no_fallback(app):
    end = "SELECT pg_terminate_backend(pg_backend_pid())" if app.engine.name == "postgresql" else "KILL connection_id()"

    def lose_and_notice(session):
        try:
            session.execute(text(end))
        except DBAPIError as error:
            if error.connection_invalidated:
                raise
        session.execute(text("SELECT 1"))  # MySQL first reports that the statement was interrupted

    assert run_workflow(app, wrapped(lose_and_notice)) == RETRIED


@pytest.mark.parametrize("app", [MYSQL], indirect=True)
@pytest.mark.parametrize("state", ["08S01", "HY000"])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_galera_node_that_is_not_ready_starts_no_fallback(app, state, is_wrapped):
    """Galera sends the SQLSTATE 08S01, but mysqlclient does not report it. So the number alone must suffice."""

    def write(session):
        session.execute(text(f"SIGNAL SQLSTATE '{state}' SET MYSQL_ERRNO = 1047, MESSAGE_TEXT = 'WSREP is not ready'"))

    assert run_workflow(app, wrapped(write) if is_wrapped else write) == RETRIED


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_an_error_from_an_empty_pool_starts_no_fallback(app, engine_for):
    small = engine_for(app.engine.url, poolclass=QueuePool, pool_size=1, max_overflow=0, pool_timeout=0.001)
    with small.connect():
        run_workflow(app, wrapped(lambda _: small.connect()))
    app.clock.advance(60)  # the worker has postponed the call
    app.drain()
    assert app.calls == RETRIED


@each_server
@pytest.mark.parametrize("reader", ["localkv", "own localkv", "status"])
def test_a_cancelled_statement_of_qstore_starts_no_fallback(app, engine_for, reader):
    engine = engine_for(app.engine.url)
    sent = app.recorder().send(engine)
    app.drain()
    app.calls.clear()

    def cancel(_connection, _cursor, statement, parameters, *_):
        if "qstore_" in statement:
            return failing_statement(engine.name, "cancelled"), ()
        return statement, parameters

    def read(_):
        event.listen(engine, "before_cursor_execute", cancel, retval=True)
        with Session(engine) as session:
            if reader == "status":
                app.tasks.status(session, sent)
            else:
                app.tasks.stores.localkv(session if reader == "localkv" else engine).get("key")

    assert run_workflow(app, read) == RETRIED


@pytest.mark.parametrize("app", [POSTGRESQL], indirect=True)
@pytest.mark.parametrize("position", [1, 2, 3], ids=["read", "switch", "restore"])
def test_a_task_is_retried_if_the_change_to_the_workers_search_path_is_cancelled(app, position):
    """The worker publishes a task's entries before the commit, with its own `search_path`."""
    seen = []

    def cancel(_connection, _cursor, statement, parameters, *_):
        is_for_entry = statement == identity.READ or (seen and "set_config('role'" in statement)
        if is_for_entry:
            seen.append(statement)
            if len(seen) == position:
                return failing_statement("postgresql", "cancelled"), ()
        return statement, parameters

    def publish(session):
        session.execute(text("SET LOCAL search_path = public, pg_temp"))
        app.tasks.stores.localkv(session).topic("news", int).publish(1)
        event.listen(session.connection(), "before_cursor_execute", cancel, retval=True)

    assert run_task(app, publish, retry_on=BankDown) == "succeeded"
    assert (len(seen), app.calls) == (position, ["charged", "charged"])


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_workflow_is_retried_after_a_group_with_an_outage_and_an_error_of_its_own(app, is_wrapped):
    def fail_twice(session):
        try:
            read_only(session)
        except SQLAlchemyError as error:
            group = ExceptionGroup("failed", [error, KeyError()])
        if is_wrapped:
            raise RepositoryError from group
        raise group

    assert run_workflow(app, fail_twice) == RETRIED


@each_database
def test_a_workflow_is_retried_after_an_outage_even_with_an_empty_retry_on(app):
    assert run_workflow(app, read_only, retry_on=()) == RETRIED


@each_database
@pytest.mark.parametrize("as_retry", [False, True])
@pytest.mark.parametrize("action", ["retry", "cancel"])
def test_an_outage_that_never_ends_leaves_a_dead_call_with_its_steps(app, action, as_retry):
    outage = ["read-only"]

    def hotel(session):
        app.calls.append("hotel")
        try:
            for kind in outage:
                fail(session.connection(), kind)
        except SQLAlchemyError as error:
            if as_retry:
                raise qstore.Retry from error
            raise

    @app.task(atomic=False, retry_on=BankDown, retry_delay=0, max_attempts=3, keep_result=60)
    def trip(session: Session) -> None:
        steps.options(undo=lambda _: app.calls.append("undo")).run("flight", app.calls.append, "flight")
        steps.run("hotel", hotel, session)

    call = trip.send(app.engine)
    app.drain()
    assert state_of(app, call) == "dead"
    assert app.calls == ["flight", "hotel", "hotel", "hotel"]

    outage.clear()
    app.calls.clear()
    getattr(app.tasks, action)(app.engine, call)
    app.drain()
    assert app.calls == {"retry": ["hotel"], "cancel": ["undo"]}[action]
    assert state_of(app, call) == {"retry": "succeeded", "cancel": "cancelled"}[action]


# The application's own errors


@each_server
@pytest.mark.parametrize("lock", ["NOWAIT", "WAIT 0"])
def test_a_lock_that_the_application_does_not_wait_for_takes_the_fallback(app, lock):
    is_mariadb = getattr(app.engine.dialect, "is_mariadb", False)
    with app.sessions.begin() as session:
        session.add(Note(text="order"))

    def lock_order(session):
        with app.engine.begin() as request:
            request.execute(select(Note).with_for_update())
            if lock == "NOWAIT" or is_mariadb:
                session.execute(text(f"SELECT * FROM notes FOR UPDATE {lock}"))
            else:  # only MariaDB has this clause
                session.execute(text(f"{failing_statement(app.engine.name, 'lock timeout')} /* FOR UPDATE {lock} */"))

    assert run_workflow(app, lock_order) == FALLBACK


@pytest.mark.parametrize("app", [POSTGRESQL], indirect=True)
def test_nowait_in_a_function_of_the_database_takes_the_fallback(app):
    def lock_notes(session):
        body = "BEGIN LOCK notes NOWAIT; END"
        session.execute(text(f"CREATE FUNCTION pg_temp.grab() RETURNS void LANGUAGE plpgsql AS '{body}'"))
        with app.engine.begin() as request:
            request.execute(select(Note))
            session.execute(text("SELECT pg_temp.grab()"))

    assert run_workflow(app, lock_notes) == FALLBACK


@pytest.mark.parametrize("app", [MYSQL], indirect=True)
def test_a_file_that_the_server_may_not_read_takes_the_fallback(app):
    message = "The MySQL server is running with the --secure-file-priv option so it cannot execute this statement"
    load = text(f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290, MESSAGE_TEXT = '{message}'")
    assert run_workflow(app, lambda session: session.execute(load)) == FALLBACK


@each_database
@pytest.mark.parametrize(
    "statement", ["INSERT INTO notes (id, text) VALUES (1, NULL)", "SELEKT 1", "SELECT missing FROM notes"]
)
def test_an_error_about_data_syntax_or_a_column_takes_the_fallback(app, statement):
    assert run_workflow(app, lambda session: session.execute(text(statement))) == FALLBACK


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
@pytest.mark.parametrize("error", [ImportError, qstore.BackendUnsupported])
def test_a_missing_package_takes_the_fallback(app, error):
    def load(_):
        raise error("install the extra")

    assert run_workflow(app, load) == FALLBACK


@each_database
@pytest.mark.parametrize("link", ["Reject", "context"])
def test_an_error_takes_the_fallback_if_it_is_a_reject_or_only_follows_an_outage(app, link):
    def decide(session):
        try:
            read_only(session)
        except SQLAlchemyError as error:
            if link == "Reject":
                raise qstore.Reject from error
            raise RepositoryError  # noqa: B904  without `from`, the outage is only the context

    assert run_workflow(app, decide) == FALLBACK


@each_server
def test_a_cancelled_statement_of_the_task_takes_the_fallback(app):
    assert run_workflow(app, lambda session: fail(session.connection(), "cancelled")) == FALLBACK


@each_database
def test_without_steps_an_error_from_an_outage_must_be_listed(app):
    assert run_task(app, wrapped(read_only), retry_on=BankDown) == "dead"


@each_database
def test_without_steps_an_empty_retry_on_gets_no_retry_after_a_read_only_database(app):
    assert run_task(app, read_only, retry_on=()) == "dead"


def in_transaction_of(engine, kind):
    def write(_):
        with engine.begin() as connection:
            fail(connection, kind)

    return write


@each_database
@pytest.mark.parametrize("kind", ["read-only", "full disk"])
def test_an_error_of_another_database_takes_the_fallback(app, other_engine, kind):
    assert run_workflow(app, in_transaction_of(other_engine, kind)) == FALLBACK


@each_database
def test_an_error_of_another_database_must_be_listed(app, other_engine):
    assert run_task(app, in_transaction_of(other_engine, "read-only"), retry_on=BankDown) == "dead"


@each_database
def test_a_write_to_a_second_engine_for_reading_takes_the_fallback(app, engine_for):
    assert run_workflow(app, in_transaction_of(engine_for(app.engine.url), "read-only")) == FALLBACK


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_a_write_to_a_store_that_was_opened_read_only_takes_the_fallback(app):
    with disposed(qstore.open_engine(app.engine.url.database, read_only=True)) as reader:
        kv = app.tasks.stores.localkv(reader)
        with pytest.raises(qstore.BackendUnsupported, match="found a read-only one"):
            kv.put("key", b"value")
        assert run_workflow(app, lambda _: kv.put("key", b"value")) == FALLBACK


@pytest.mark.parametrize("app", [POSTGRESQL], indirect=True)
def test_a_write_to_a_read_only_copy_of_the_engine_takes_the_fallback(app):
    def write(_):
        with app.engine.execution_options(postgresql_readonly=True).begin() as connection:
            connection.execute(insert(Note).values(text="paid"))

    assert run_workflow(app, write) == FALLBACK


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
@pytest.mark.parametrize("problem", ["read-only", "wrapped read-only", "wrapped lock"])
def test_an_error_of_a_localkv_in_another_file_takes_the_fallback(app, engine_for, tmp_path, problem):
    path = tmp_path / "cache.sqlite"
    engine = engine_for(f"sqlite:///{path}", poolclass=NullPool, connect_args={"timeout": 0})
    app.base.metadata.create_all(engine)

    def put(_):
        with closing(sqlite3.connect(path)) as other, engine.begin() as connection:
            if problem == "wrapped lock":
                other.execute("BEGIN IMMEDIATE")
            else:
                connection.exec_driver_sql("PRAGMA query_only = 1")
            app.tasks.stores.localkv(connection).put("key", b"value")

    assert run_workflow(app, put if problem == "read-only" else wrapped(put)) == FALLBACK


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_a_write_to_an_attached_read_only_file_takes_the_fallback(app, tmp_path):
    archive = tmp_path / "archive.sqlite"
    with closing(sqlite3.connect(archive)) as connection:
        connection.execute("CREATE TABLE orders (id)")

    def write(session):
        session.execute(text("ATTACH :uri AS archive"), {"uri": str(archive)})
        with pragma(session.connection(), "query_only", 1):
            session.execute(text("INSERT INTO archive.orders VALUES (1)"))

    assert run_workflow(app, write) == FALLBACK


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_an_error_whose_database_is_unknown_takes_the_fallback(app):
    def write(_):
        with closing(sqlite3.connect(app.engine.url.database)) as connection:
            connection.execute("PRAGMA query_only = 1")
            connection.execute("DELETE FROM notes")

    assert run_workflow(app, write) == FALLBACK


@each_database
def test_after_a_cleanup_step_an_empty_retry_on_forbids_the_retry(app):
    @app.task(atomic=False, retry_on=(), retry_delay=0)
    def trip(session: Session) -> None:
        try:
            raise BankDown  # noqa: TRY301  it stands for the task's own code
        except BankDown:
            steps.run("cleanup", app.calls.append, "cleanup")
            raise TimeoutError  # noqa: B904  the error of the bank is the context

    call = trip.send(app.engine)
    app.drain()
    assert state_of(app, call) == "dead"
    assert app.calls == ["cleanup"]


@each_database
def test_max_attempts_also_limits_the_retries_after_an_outage(app):
    assert run_task(app, read_only, max_attempts=1) == "dead"


@each_server
def test_only_a_conflict_is_repeated_without_an_attempt(app):
    kinds = ["deadlock", "lock timeout"]

    @app.task(retry_delay=0)
    def pay(session: Session) -> None:
        app.calls.append(message().attempt)
        if kinds:
            fail(session.connection(), kinds.pop(0))

    pay.send(app.engine)
    app.drain()
    assert app.calls == [1, 1, 2]
