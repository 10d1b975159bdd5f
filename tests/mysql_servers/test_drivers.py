"""URLs, forks and migrations with the drivers `mariadbconnector` and `mysqlconnector`."""

import subprocess
import sys
from typing import Any

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import MetaData, create_engine, inspect

import qstore
import qstore.alembic_operations
from qstore import BackendUnsupported, LocalKvRepository
from tests.support import mysql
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


def create_all(engine):
    metadata = MetaData()
    qstore.Tasks(metadata)
    metadata.create_all(engine)


def run_revision(engine):
    with engine.begin() as connection:
        operations: Any = Operations(MigrationContext.configure(connection))
        operations.create_qstore("localkv.v1")


@pytest.mark.parametrize("create", [create_all, run_revision, qstore.migrate.upgrade])
def test_mysqlconnector_is_refused_before_a_table_is_created(create, monkeypatch):
    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url)) as engine:
        monkeypatch.setattr(engine.dialect, "driver", "mysqlconnector")
        with pytest.raises(BackendUnsupported, match="found mysqlconnector"):
            create(engine)
        assert inspect(engine).get_table_names() == []
