"""The stores under the settings of managed servers, and of applications' engines."""

from contextlib import ExitStack

import pymysql
import pytest
from sqlalchemy import MetaData, NullPool, create_engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import qstore
from qstore import Event, StaleReceipt, StoreBusy, migrate
from qstore.backends.mysql.settings import own_settings, release_after_commit
from tests.support import mysql
from tests.support.conditions import wait_until
from tests.support.situations import disposed

pytestmark = pytest.mark.mysql

stores = qstore.mount(MetaData())


@pytest.fixture
def url():
    url = mysql.database()
    yield url
    mysql.reuse(url)


def engine_with(url, settings):
    return create_engine(url, poolclass=NullPool, connect_args={"init_command": f"SET {settings}"})


@pytest.mark.slow
def test_in_ansi_mode_check_finds_nothing_and_repair_lowers_no_counter(url):
    engine = engine_with(url, "sql_mode = 'ANSI,STRICT_ALL_TABLES'")
    queue, transport = stores.localqueue(engine), stores.transport(engine)
    queue.delete(queue.send_many(["kept", "deleted"])[1])
    transport.delete(transport.publish_many([("a", Event(kind="kept")), ("a", Event(kind="deleted"))])[1])
    assert migrate.check(engine, naming=stores.naming) == ()
    assert migrate.repair(engine, naming=stores.naming) == ()
    assert (queue.send("new"), transport.publish("a", Event(kind="new"))) == (3, 3)


@pytest.mark.slow
@pytest.mark.parametrize("use", [migrate.upgrade, migrate.check, migrate.repair])
def test_a_pooled_connection_with_autocommit_keeps_its_settings(url, use):
    def settings():
        with engine.connect() as connection:
            variables = "SHOW VARIABLES WHERE variable_name REGEXP 'isolation|autocommit|stats_expiry|lock_wait'"
            return connection.exec_driver_sql(variables).all()

    with qstore.LocalQueueRepository.open(url) as queue:
        queue.send("text")
    level = {"init_command": "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED"}
    with disposed(create_engine(url, isolation_level="AUTOCOMMIT", pool_size=1, connect_args=level)) as engine:
        before = settings()
        use(engine)
        assert settings() == before


def test_a_write_that_changes_no_column_succeeds_without_the_flag_found_rows(url):
    def connect():
        arguments = url.translate_connect_args(username="user")
        return pymysql.connect(**arguments, ssl_disabled=True, init_command="SET timestamp = 1700000000")

    engine = create_engine(url, creator=connect, poolclass=NullPool)
    queue, transport = stores.localqueue(engine), stores.transport(engine)
    assert transport.rewrite(transport.publish("a", event := Event(kind="same")), event)
    assert queue.rewrite(queue.send("same"), "same")
    [message] = queue.receive(visibility_timeout=30)
    assert not queue.rewrite(message.id, "same")
    queue.extend(message, 30)
    queue.extend(message, 30, strict=True)
    queue.nack(message)
    queue.nack(message)
    with pytest.raises(StaleReceipt):
        queue.extend(message, 30, strict=True)
    queue.receive()
    with pytest.raises(StaleReceipt):
        queue.extend(message, 30)


def test_an_accounts_limit_of_connections_raises_store_busy(url):
    user = url.database
    with ExitStack() as stack:
        mysql.rows(url, f"CREATE USER {user} WITH MAX_USER_CONNECTIONS 1")
        stack.callback(mysql.rows, url, f"DROP USER {user}")
        mysql.rows(url, f"GRANT ALL ON {url.database}.* TO {user}")
        engine = create_engine(url.set(username=user), poolclass=NullPool)
        stack.enter_context(engine.connect())
        for bind in (engine, Session(engine)):
            with pytest.raises(StoreBusy, match="error 1226"):
                stores.localkv(bind).get("key")


@pytest.mark.slow
def test_a_session_that_cannot_release_a_named_lock_is_closed(url):
    def cancel_release(_connection, _cursor, statement, parameters, *_):
        if "release_lock" in statement:
            return "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1317", ()
        return statement, parameters

    def write_with_lock(connection):
        with own_settings(connection, is_prepared=False):
            connection.exec_driver_sql("DO get_lock('abc123', 0)")
            release_after_commit(connection, "abc123")

    engine = create_engine(url)
    event.listen(engine, "before_cursor_execute", cancel_release, retval=True)
    with engine.connect() as connection, pytest.raises(DBAPIError):
        write_with_lock(connection)
    wait_until(lambda: mysql.rows(url, "SELECT is_free_lock('abc123')") == [(1,)])
    engine.dispose()
