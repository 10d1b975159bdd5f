"""PostgreSQL's JIT compiler is off for the search of calls, and only for that."""

from contextlib import closing, contextmanager

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from werkzeug.test import Client

from qstore import dashboard
from qstore.backends.postgresql.jit import without_jit
from qstore.backends.postgresql.pooler import pooled_url
from tests.support.marks import POSTGRESQL
from tests.support.pgbouncer import left_in_sessions, pgbouncer
from tests.tasks.kinds import not_on_mysql
from tests.tasks.running import in_session

pytestmark = pytest.mark.slow

only_postgresql = pytest.mark.parametrize("app", [POSTGRESQL], indirect=True)
sync_and_async = not_on_mysql("on_server", "only PostgreSQL has a JIT compiler")

SHOW_JIT = text("SHOW jit")


@contextmanager
def jit_of_searches():
    """Collect the setting `jit` with which each engine runs the statements that search a range of calls."""
    settings = set()

    def note(connection, _cursor, statement, *_):
        if "UNION ALL" in statement and " BETWEEN " in statement:
            with closing(connection.connection.cursor()) as cursor:
                cursor.execute("SHOW jit")
                settings.add(cursor.fetchone()[0])

    event.listen(Engine, "before_cursor_execute", note)
    try:
        yield settings
    finally:
        event.remove(Engine, "before_cursor_execute", note)


@sync_and_async
@pytest.mark.parametrize("own_setting", ["on", "off"])
@pytest.mark.parametrize("isolation_level", ["READ COMMITTED", "AUTOCOMMIT"])
def test_a_search_runs_without_jit_and_keeps_the_setting_of_the_session(on_server, isolation_level, own_setting):
    app = on_server
    app.recorder().send(app.engine)

    def search(session):
        session.connection(execution_options={"isolation_level": isolation_level})
        session.execute(text(f"SET jit = {own_setting}"))
        assert len(app.tasks.find(session)) == 1
        assert session.scalar(SHOW_JIT) == own_setting
        session.commit()
        assert session.scalar(SHOW_JIT) == own_setting

    with jit_of_searches() as settings:
        in_session(app, search)

    assert settings == {"off"}


@only_postgresql
def test_the_search_of_the_dashboard_runs_without_jit(app):
    app.recorder().send(app.engine)
    url = app.engine.url.update_query_dict({"options": "-c jit=on"})

    with closing(dashboard.wsgi(url, authorize=lambda _: "read")) as site, jit_of_searches() as settings:
        response = Client(site).get("/calls")

    assert "default:1" in response.text
    assert settings == {"off"}


@only_postgresql
def test_a_search_through_pgbouncer_leaves_no_setting_to_other_clients(app):
    app.recorder().send(app.engine)

    with pgbouncer(app.engine.url) as url, jit_of_searches() as settings:
        engine = create_engine(url, isolation_level="AUTOCOMMIT", connect_args={"prepare_threshold": None})
        assert len(app.tasks.find(engine)) == 1
        engine.dispose()
        with closing(dashboard.wsgi(pooled_url(url), authorize=lambda _: "read")) as site:
            assert "default:1" in Client(site).get("/calls").text
        assert left_in_sessions(url) == set()

    assert settings == {"off"}


@sync_and_async
def test_a_failed_query_leaves_no_transaction_open_in_autocommit_mode(on_server):
    def fail(session):
        connection = session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        connection.execute(text("SET jit = on"))
        with pytest.raises(DBAPIError, match="division by zero"), without_jit(connection):
            connection.execute(text("SELECT 1 / 0"))
        assert connection.scalar(SHOW_JIT) == "on"

    in_session(on_server, fail)
