import pytest
from sqlalchemy import create_engine

from qstore import LocalKvRepository
from qstore.backends.database.pool_line import PoolLine
from tests.support import mysql, postgres
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def kv_url(request, tmp_path):
    """The URL of an empty localkv, as text."""
    if request.param == "sqlite":
        LocalKvRepository.open(tmp_path).close()
        yield f"sqlite:///{tmp_path}/localkv.sqlite"
        return
    url = mysql.database() if request.param == "mysql" else postgres.emptied_database()
    yield url.render_as_string(hide_password=False)
    (mysql if request.param == "mysql" else postgres).reuse(url)


@pytest.fixture
def kv(kv_url):
    with LocalKvRepository.open(kv_url) as kv:
        yield kv


@pytest.fixture
def kv_engine(kv_url):
    """An engine of the application, with one connection."""
    with disposed(create_engine(kv_url, pool_size=1, max_overflow=0, pool_timeout=1)) as engine:
        yield engine


@pytest.fixture
def waiting_for_pool(monkeypatch):
    """A list that grows whenever an operation begins to wait for a connection of a back end."""
    tickets = []
    wait = PoolLine._wait

    def record(line, ticket):
        tickets.append(ticket)
        wait(line, ticket)

    monkeypatch.setattr(PoolLine, "_wait", record)
    return tickets
