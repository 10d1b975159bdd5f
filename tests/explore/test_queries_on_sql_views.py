"""Queries on the SQL views: what PostgreSQL reads and compiles for them."""

from contextlib import contextmanager

import pytest
from sqlalchemy import MetaData, create_engine, event, select, text
from sqlalchemy.exc import DBAPIError

import qstore
from qstore.backends.postgresql.pooler import pooled_url
from tests.support import postgres
from tests.support.pgbouncer import left_in_sessions, pgbouncer

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]

SHOW_JIT = text("SHOW jit")
JIT_IN_VIEW = "SELECT current_setting('jit') FROM qstore_calls_view"

each_mode = pytest.mark.parametrize("isolation_level", ["READ COMMITTED", "AUTOCOMMIT"])

metadata = MetaData()
tasks = qstore.Tasks(metadata, ordered_queues=["orders"])


@tasks.task
def confirm(order_id: int) -> None:
    pass


@pytest.fixture(scope="module")
def url():
    """A database with one call, in which `jit` is on."""
    url = postgres.empty_database()
    with postgres.connect(url) as connection:
        connection.execute(f"ALTER DATABASE {url.database} SET jit = on".encode())
    engine = create_engine(url)
    metadata.create_all(engine)
    confirm.send(engine, order_id=1)
    engine.dispose()
    yield url
    postgres.drop(url)


@contextmanager
def connected(url, **options):
    """Yield a connection of an application's engine that has the SQL views."""
    engine = create_engine(url, **options)
    try:
        with qstore.open_view(engine) as view, view.engine.connect() as connection:
            yield connection
    finally:
        engine.dispose()


def test_the_server_inlines_each_view_so_that_conditions_reach_the_tables(url):
    kinds = ["calls", "steps", "attempts", "totals", "workers", "pauses", "keys", "schedules"]
    kinds += ["messages", "groups", "dead_messages", "queue", "dead_queue"]
    with connected(url) as connection:

        @event.listens_for(connection.engine, "before_cursor_execute", retval=True)
        def explain(_connection, _cursor, statement, parameters, *_):
            return f"EXPLAIN {statement}" if statement.startswith("WITH qstore_") else statement, parameters

        for kind in kinds:
            plan = "\n".join(connection.scalars(text(f"SELECT * FROM qstore_{kind}_view")))
            assert "cost=" in plan
            assert f"CTE qstore_{kind}_view" not in plan


def test_the_server_inlines_a_with_query_of_the_models(url):
    with qstore.open_view(url) as view, view.engine.connect() as connection:
        for column in (tasks.Call.state, view.models.queue("default").Message.state):
            query = select(select(column).cte("states")).compile(connection, compile_kwargs={"literal_binds": True})
            plan = "\n".join(connection.exec_driver_sql(f"EXPLAIN {query}").scalars())
            assert "CTE states" not in plan


@each_mode
@pytest.mark.parametrize("own_setting", ["on", "off"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_only_the_query_on_a_view_runs_without_jit(url, driver, isolation_level, own_setting):
    pytest.importorskip(driver, reason="the extra test-all contains it")
    with connected(url.set(drivername=f"postgresql+{driver}"), isolation_level=isolation_level) as connection:
        connection.execute(text(f"SET jit = {own_setting}"))
        assert connection.scalar(text(JIT_IN_VIEW)) == "off"
        assert connection.exec_driver_sql(JIT_IN_VIEW, execution_options={"no_parameters": True}).scalar() == "off"
        assert connection.scalar(SHOW_JIT) == own_setting
        connection.commit()
        assert connection.scalar(SHOW_JIT) == own_setting


@each_mode
def test_the_application_keeps_jit_after_an_error(url, isolation_level):
    with connected(url, isolation_level=isolation_level) as connection:
        with pytest.raises(DBAPIError, match="cannot adapt"):  # an error of the driver leaves the transaction intact
            connection.execute(text("SELECT :value FROM qstore_calls_view"), {"value": object()})
        assert connection.scalar(SHOW_JIT) == "on"
        with pytest.raises(DBAPIError, match="tsak"):
            connection.execute(text("SELECT tsak FROM qstore_calls_view"))
        connection.rollback()
        assert connection.scalar(SHOW_JIT) == "on"


def test_a_query_that_writes_is_committed_in_autocommit_mode(url):
    with connected(url, isolation_level="AUTOCOMMIT") as connection:
        connection.execute(text("SELECT ref INTO TEMP refs FROM qstore_calls_view"))
        assert connection.scalar(text("SELECT ref FROM refs")) == "default:1"


def test_the_rows_of_a_view_can_be_streamed(url):
    with connected(url) as connection:
        with connection.execute(text("SELECT ref FROM qstore_calls_view").execution_options(yield_per=1)) as rows:
            assert rows.scalars().all() == ["default:1"]
        assert connection.scalar(SHOW_JIT) == "on"


def test_a_view_of_a_url_runs_all_queries_without_jit(url):
    with qstore.open_view(url) as view, view.engine.connect() as connection:
        assert connection.scalar(SHOW_JIT) == "off"


def test_a_view_through_pgbouncer_runs_without_jit_and_leaves_no_setting_to_other_clients(url):
    with pgbouncer(url) as through:
        with qstore.open_view(pooled_url(through)) as view, view.engine.connect() as connection:
            assert connection.scalar(SHOW_JIT) == "off"
            connection.commit()
        with connected(through, isolation_level="AUTOCOMMIT", connect_args={"prepare_threshold": None}) as connection:
            assert connection.scalar(text(JIT_IN_VIEW)) == "off"
        assert left_in_sessions(through) == set()


def test_the_frame_of_steps_is_read_without_jit_on_the_applications_engine(url):
    pytest.importorskip("pandas", reason="the extra test-all contains it")
    settings = []

    def note_setting(_connection, cursor, statement, *_):
        if "call_state" in statement:
            settings.append(cursor.connection.execute("SHOW jit").fetchone()[0])

    with connected(url) as connection, qstore.open_view(connection.engine) as view:
        event.listen(connection.engine, "before_cursor_execute", note_setting)
        view.steps()

    assert set(settings) == {"off"}
