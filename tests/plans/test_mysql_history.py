"""A lookup in a call's history uses its index whatever MySQL's statistics say, and works without the index."""

import asyncio
from contextlib import contextmanager

import pytest
from sqlalchemy import MetaData, create_engine, event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, aliased, sessionmaker

import qstore
from tests.support import mysql
from tests.support.cli_runner import run
from tests.support.clients import run_in_client
from tests.support.filled_stores import shown
from tests.support.situations import disposed

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default", "mails"])

HISTORY = 3000
"""The number of other calls in the history of each queue."""
MOST_READS = 500
REF = "default:1"
SUCCEEDED = "default:2"
BY_ID = "SELECT error FROM qstore_calls_view WHERE queue = 'default' AND id = 1"
ERROR = "ValueError: no address"


@tasks.task(name="fail", max_attempts=1)
def fail() -> None:
    raise ValueError("no address")


@contextmanager
def with_history(calls):
    """Yield an engine with one connection, on a database with stored views and with the statistics of empty tables.

    The call `REF` is dead, and each queue has `calls` later calls that have succeeded.
    """
    with mysql.temporary(mysql.empty_database()) as url:
        engine = create_engine(url, pool_size=1, isolation_level="READ COMMITTED")
        with disposed(engine):
            metadata.create_all(engine)
            for table in mysql.tables(url):
                mysql.rows(url, f"ALTER TABLE {table} STATS_AUTO_RECALC = 0")
            run_in_client(url, run("views", shown(url)))
            fail.send(engine)
            tasks.worker(sessionmaker(engine)).drain()
            add_successes(url, calls)
            yield engine


def add_successes(url, calls):
    insert = """
        INSERT INTO qstore_activity_attempts
               (queue, message_id, kind, attempt, outcome, worker_id, started_at, duration, data, sent_at)
        VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, %s)"""
    time = "2020-01-01"
    rows = [
        (queue, id, "greet", 1, "succeeded", "worker", time, 1, "{}", time)
        for id in range(2, calls + 2)
        for queue in ("default", "mails")
    ]
    with mysql.connect(url) as connection, connection.cursor() as cursor:
        cursor.executemany(insert, rows)


@pytest.fixture(scope="module", params=["with empty tables", "with all rows"])
def filled(request):
    """The parameter says when the server made its statistics."""
    with with_history(HISTORY) as engine:
        if request.param == "with all rows":
            mysql.rows(engine.url, "ANALYZE TABLE qstore_activity_attempts")
        yield engine


@pytest.fixture(scope="module")
def without_index():
    with with_history(3) as engine:
        mysql.rows(engine.url, "DROP INDEX qstore_activity_idx_attempts_message ON qstore_activity_attempts")
        yield engine


def error_in_status(engine):
    return tasks.status(engine, REF).error


def error_in_search(engine):
    [call] = tasks.find(engine, state="dead")
    return call.error


def error_in_model(engine):
    with Session(engine) as session:
        return session.scalar(select_error(tasks.Call))


def error_in_alias_of_model(engine):
    with Session(engine) as session:
        return session.scalar(select_error(aliased(tasks.Call)))


def select_error(call):
    return select(call.error).where(call.state == "dead")


def error_in_stored_view(engine):
    with engine.connect() as connection:
        return connection.scalar(text(BY_ID))


LOOKUPS = [error_in_status, error_in_search, error_in_model, error_in_alias_of_model, error_in_stored_view]


def reads_so_far(engine):
    with engine.connect() as connection:
        return reads_on(connection)


def reads_on(connection):
    return sum(int(value) for _, value in connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Handler_read%%'"))


@pytest.mark.parametrize("lookup", LOOKUPS)
def test_a_lookup_reads_few_rows_of_the_history(filled, lookup, request):
    if lookup is error_in_stored_view and request.node.callspec.params["filled"] == "with empty tables":
        pytest.skip("a stored view has no hint, so it needs the server's statistics")
    before = reads_so_far(filled)
    assert lookup(filled) == ERROR
    assert reads_so_far(filled) - before < MOST_READS


def test_the_status_of_a_succeeded_call_reads_few_rows_of_the_history(filled):
    before = reads_so_far(filled)
    assert tasks.status(filled, SUCCEEDED).state == "succeeded"
    assert reads_so_far(filled) - before < MOST_READS


def test_the_view_of_calls_reads_few_rows_for_one_call(filled):
    with qstore.open_view(filled) as view:
        assert error_in_stored_view(view.engine) == ERROR  # the first query inspects the tables
        before = reads_so_far(view.engine)
        error_in_stored_view(view.engine)
        assert 0 < reads_so_far(view.engine) - before < MOST_READS


@pytest.mark.parametrize("filter", [{}, {"failed": True}, {"failed": False}, {"outcome": "succeeded"}], ids=str)
def test_the_attempts_of_a_call_are_read_without_the_others(filled, filter):
    with filled.connect() as connection, qstore.open_view(connection, queue="default") as view:
        before = reads_on(connection)
        view.activity.attempts(ref=REF, limit=1, **filter)
        assert 0 < reads_on(connection) - before < MOST_READS


@pytest.mark.parametrize("lookup", LOOKUPS)
def test_the_server_accepts_each_hint(filled, lookup):
    warnings = []

    def count_warnings(_connection, cursor, *_):
        with cursor.connection.cursor() as other:
            other.execute("SELECT @@warning_count")
            warnings.append(other.fetchone()[0])

    with disposed(create_engine(filled.url)) as engine:
        event.listen(engine, "after_cursor_execute", count_warnings)
        lookup(engine)

    assert set(warnings) == {0}


def test_a_server_that_would_not_know_the_hint_gets_none(filled, monkeypatch):
    monkeypatch.setattr(filled.dialect, "server_version_info", (8, 0, 19))
    assert "/*+" not in str(select(tasks.Call).compile(filled))


@pytest.mark.parametrize("driver", ["pymysql", "mariadbconnector"])
@pytest.mark.parametrize("lookup", LOOKUPS)
def test_a_lookup_works_without_the_index(without_index, lookup, driver):
    with disposed(create_engine(mysql.with_driver(without_index.url, driver))) as engine:
        assert lookup(engine) == ERROR


def test_the_views_can_be_read_and_stored_without_the_index(without_index):
    with qstore.open_view(without_index) as view, view.engine.connect() as connection:
        assert connection.scalar(text(BY_ID)) == ERROR
        definition = view.definitions()["qstore_calls_view"]
    with without_index.connect() as connection:
        connection.execute(text(f"CREATE VIEW later_view AS {definition}"))
        assert connection.scalar(text(BY_ID.replace("qstore_calls_view", "later_view"))) == ERROR


@contextmanager
def async_session(engine, driver):
    """Yield a session with an async driver, and a function that awaits."""
    pytest.importorskip(driver, reason="the extra test-all contains it")
    async_engine = create_async_engine(mysql.with_driver(engine.url, driver))
    session = AsyncSession(async_engine)
    with asyncio.Runner() as runner:
        try:
            yield session, runner.run
        finally:
            runner.run(session.close())
            runner.run(async_engine.dispose())


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
def test_an_async_driver_raises_no_warning_without_the_index(without_index, driver):
    with async_session(without_index, driver) as (session, wait):
        assert wait(tasks.status(session, REF)).error == ERROR
        assert wait(session.scalar(select_error(tasks.Call))) == ERROR


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
def test_an_async_search_reads_few_rows_of_the_history(filled, driver):
    def reads():
        return sum(int(value) for _, value in wait(session.execute(text("SHOW SESSION STATUS LIKE 'Handler_read%'"))))

    with async_session(filled, driver) as (session, wait):
        before = reads()
        [call] = wait(tasks.find(session, state="dead"))
        assert call.error == ERROR
        assert reads() - before < MOST_READS
