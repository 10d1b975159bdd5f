"""How the stores connect to MySQL and MariaDB: logins, URLs and forks."""

import asyncio
import os
import subprocess
import sys

import pytest
from sqlalchemy import MetaData, create_engine, event

import qstore
from qstore import AsyncLocalKvRepository, BackendUnsupported, LocalKvRepository
from tests.support import mysql
from tests.support.conditions import wait_until
from tests.support.systems import only_unix

pytestmark = pytest.mark.mysql


@pytest.fixture
def url():
    with mysql.temporary(mysql.database()) as url:
        yield url


@pytest.fixture
def url_with_password(url):
    """The URL of a new user. MySQL has not cached its password, so the login takes the long way."""
    user = url.database
    mysql.rows(url, f"CREATE USER {user} IDENTIFIED BY 'secret'")
    mysql.rows(url, f"GRANT ALL ON {url.database}.* TO {user}")
    yield url.set(username=user, password="secret")
    mysql.rows(url, f"DROP USER {user}")


def test_a_url_for_asyncmy_also_opens_a_sync_store(url):
    for_asyncmy = url.set(drivername="mysql+asyncmy", query={"allow_public_key_retrieval": "true"})
    with LocalKvRepository.open(for_asyncmy) as kv:
        assert kv.increment("count") == 1


def test_a_login_with_a_password(url_with_password):
    with LocalKvRepository.open(url_with_password) as kv:
        assert kv.increment("count") == 1


def test_an_async_login_with_a_password(url_with_password):
    pytest.importorskip("asyncmy", reason="the extra test-all contains it")
    url = url_with_password.set(query={"allow_public_key_retrieval": "true"})

    async def increment():
        async with await AsyncLocalKvRepository.open(url) as kv:
            return await kv.increment("count")

    assert asyncio.run(increment()) == 1


def test_a_url_without_a_database_is_refused(url):
    stores = qstore.mount(MetaData(), schema=url.database)
    engine = create_engine(mysql.server())
    with pytest.raises(BackendUnsupported, match="name of a database"):
        stores.localqueue(engine).send("one")
    with pytest.raises(BackendUnsupported, match="name of a database"):
        qstore.migrate.upgrade(engine, naming=qstore.Naming("qstore_", schema=url.database))
    with pytest.raises(BackendUnsupported, match="name of a database"):
        qstore.open_view(mysql.server())
    engine.dispose()


KILLED_PARENT = """
import asyncio, os, signal, sys
from sqlalchemy import Engine, event
from qstore import AsyncLocalKvRepository, LocalKvRepository

def fork_and_die_at_the_next_commit():
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)

    @event.listens_for(Engine, "before_cursor_execute")
    def die(connection, cursor, statement, *_):
        if statement == "COMMIT":
            os.kill(os.getpid(), signal.SIGKILL)

async def increment_async():
    kv = await AsyncLocalKvRepository.open(sys.argv[1])
    await kv.increment("count")
    fork_and_die_at_the_next_commit()
    await kv.pop("count")

if sys.argv[2] in ("asyncmy", "aiomysql"):
    asyncio.run(increment_async())
else:
    kv = LocalKvRepository.open(sys.argv[1])
    kv.increment("count")
    fork_and_die_at_the_next_commit()
    kv.pop("count")
"""


@pytest.mark.exhaustive_if(driver="aiomysql")
@only_unix("it forks")
@pytest.mark.parametrize("driver", ["pymysql", "mysqldb", "asyncmy", "aiomysql"])
def test_a_forked_child_does_not_keep_the_locks_of_its_killed_parent(url, driver):
    pytest.importorskip({"mysqldb": "MySQLdb"}.get(driver, driver), reason="the extra test has only PyMySQL")
    target = mysql.with_driver(url, driver).render_as_string(hide_password=False)
    child_waits, ends_child = os.pipe()
    try:
        parent = subprocess.run([sys.executable, "-c", KILLED_PARENT, target, driver], stdin=child_waits, check=False)
        assert parent.returncode < 0
        with LocalKvRepository.open(url) as kv:
            assert kv.increment("count") == 2
    finally:
        os.close(child_waits)
        os.close(ends_child)


@pytest.mark.parametrize("kv_format", ["localkv.v1", "localkv.v2"])
def test_an_opened_localkv_needs_one_statement_for_each_frequent_call(kv_format, monkeypatch):
    monkeypatch.setattr("qstore.backends.mysql.database.seems_alive", lambda _: True)
    monkeypatch.setattr("qstore.localkv.mysql.operations.units_to_sweep", lambda *_: 0)
    statements = []
    with mysql.temporary(mysql.database(kv_format)) as url, LocalKvRepository.open(url) as kv:
        kv.put("count", b"1")
        before = mysql.rows(url, "SELECT * FROM qstore_localkv_kv")
        monkeypatch.setattr("qstore.localkv.writing._versioned", {})  # as in a process that has not written yet
        assert kv.increment("count") == 2
        has_new_version = mysql.rows(url, "SELECT * FROM qstore_localkv_kv")[0][3:] != before[0][3:]
        assert has_new_version == (kv_format == "localkv.v2")

        event.listen(kv._engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
        assert (kv.put("count", b"7"), kv.increment("count", 3), kv.get("count")) == (True, 10, b"10")
    assert [statement.split()[0] for statement in statements] == ["INSERT", "UPDATE", "SELECT"]


def test_an_opened_localkv_counts_once_on_a_connection_that_the_server_has_closed(url):
    sessions = "SELECT id FROM information_schema.processlist WHERE db = %s"
    with LocalKvRepository.open(url) as kv:
        kv.increment("count")
        for (session,) in mysql.rows(mysql.server(), sessions, url.database):
            mysql.rows(mysql.server(), f"KILL {session}")
        wait_until(lambda: not mysql.rows(mysql.server(), sessions, url.database))
        assert kv.increment("count") == 2
