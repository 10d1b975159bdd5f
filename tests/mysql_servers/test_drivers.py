"""URLs, forks and migrations with the drivers `mariadbconnector` and `mysqlconnector`."""

import asyncio
import subprocess
import sys

import pytest
from sqlalchemy import MetaData, create_engine

import qstore
from qstore import BackendUnsupported, LocalKvRepository
from qstore.backends.database import ddl
from tests.support import mysql
from tests.support.command import refused
from tests.support.situations import disposed
from tests.support.systems import only_unix

pytestmark = [pytest.mark.mysql, pytest.mark.slow]


@pytest.fixture
def url():
    url = mysql.database()
    yield url
    mysql.reuse(url)


def test_a_url_of_mariadbconnector_is_opened_with_another_driver_unless_it_has_own_parameters(url):
    url = url.set(drivername="mysql+mariadbconnector", query={"connect_timeout": "50"})
    with LocalKvRepository.open(url) as kv:
        assert kv.increment("visits") == 1
    with pytest.raises(BackendUnsupported, match="cannot pass on ssl"):
        LocalKvRepository.open(url.update_query_dict({"ssl": "true"}))


FORK = """
import os, sys
from sqlalchemy import create_engine, text
from qstore.backends.database.side_pools import with_new_pool

def session_id():
    with engine.connect() as connection:
        return connection.scalar(text("SELECT connection_id()"))

engine = with_new_pool(create_engine(sys.argv[1]))
before = session_id()
if not os.fork():
    sys.exit()
os.wait()
assert session_id() == before
"""


@only_unix("it forks")
def test_the_exit_of_a_forked_child_leaves_the_connections_of_qstores_pools_open(url):
    url = mysql.with_driver(url, "mariadbconnector")
    subprocess.run([sys.executable, "-c", FORK, url.render_as_string(hide_password=False)], check=True)


def test_a_migration_that_fails_with_mysqlconnector_names_the_driver_and_can_be_repeated(monkeypatch):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)
    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url)) as engine:
        with monkeypatch.context() as patch:
            patch.setattr(engine.dialect, "driver", "mysqlconnector")
            patch.setattr(ddl, "mysql_code", lambda _: None)  # as for the errors of that driver
            with pytest.raises(BackendUnsupported, match="found mysqlconnector"):
                metadata.create_all(engine)
        metadata.create_all(engine)
        assert not qstore.migrate.check(engine, naming=tasks.stores.naming)


@pytest.mark.parametrize("parameter", ["ssl-mode", "reconnect"])
def test_an_unknown_parameter_of_a_url_is_named(url, parameter, tmp_path):
    target = url.update_query_dict({parameter: "true"}).render_as_string(hide_password=False)
    assert f"found {parameter!r}" in refused("stats", target, cwd=tmp_path)

    async def open_async():
        await qstore.AsyncLocalKvRepository.open(target)

    with pytest.raises(qstore.InvalidInput, match=parameter):
        asyncio.run(open_async())
