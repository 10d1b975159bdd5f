"""The pools of locks and workers have the listeners and the settings of the application's engine."""

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.exc import DBAPIError

from qstore import LocalKvRepository
from qstore.backends.backend import backend_of
from qstore.backends.database.side_pools import with_new_pool
from qstore.repository.connections import with_dedicated_pool
from tests.keys.conftest import kv_url
from tests.support.situations import disposed

__all__ = ["kv_url"]

SIDE_ENGINES = {
    "dedicated": lambda engine: backend_of(engine).new_dedicated_pool(engine).engine_like(engine),
    "polling": lambda engine: backend_of(engine).with_polling_pool(engine),
    "plain": with_new_pool,
}


@pytest.fixture
def engine(kv_url):
    with disposed(create_engine(kv_url, hide_parameters=True)) as engine:
        yield engine


@pytest.fixture
def copy(engine):
    level = "SERIALIZABLE" if engine.name == "sqlite" else "READ COMMITTED"
    return engine.execution_options(tenant="north", isolation_level=level)


@pytest.fixture(params=SIDE_ENGINES)
def side(request, copy):
    with disposed(SIDE_ENGINES[request.param](copy)) as side:
        yield side


def test_a_side_pool_of_a_copy_has_the_listeners_that_are_added_later(engine, copy, side):
    side.connect().close()
    seen = []
    event.listen(engine, "checkout", lambda *_: seen.append("checkout"))
    event.listen(engine, "engine_connect", lambda connection: seen.append(connection.get_execution_options()["tenant"]))
    event.listen(copy, "before_cursor_execute", lambda *arguments: seen.append(arguments[2]))
    with side.connect() as connection:
        connection.exec_driver_sql("SELECT 1")
    assert seen == ["checkout", "north", "SELECT 1"]
    assert engine.pool.checkedin() == 0


def test_a_side_pool_of_a_copy_hides_parameters(side):
    with side.connect() as connection, pytest.raises(DBAPIError) as raised:
        connection.exec_driver_sql("SELECT * FROM no_such_table")
    assert raised.value.hide_parameters


def test_the_release_of_a_lock_calls_the_listeners_of_a_copy(engine, copy):
    tenants = []
    lock = LocalKvRepository(copy).lock("report")
    assert lock.acquire()
    event.listen(engine, "engine_connect", lambda it: tenants.append(it.get_execution_options()["tenant"]))
    lock.release()
    assert set(tenants) == {"north"}


def test_closing_a_dedicated_pool_does_not_report_the_engine_as_disposed(engine):
    disposals = []
    event.listen(engine, "engine_disposed", disposals.append)
    with with_dedicated_pool(LocalKvRepository(engine)) as kv:
        kv.get("key")
    assert disposals == []
