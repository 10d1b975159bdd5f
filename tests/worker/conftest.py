"""Fixtures for the tests of workers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import mysql, postgres
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive, marked
from tests.support.shop import EMPTIED, KINDS_BUT_MYSQL, Shop, also_on_server, cases_of_file_shop, shop_on


@pytest.fixture(params=["threads", "tasks"])
def awaited(request: pytest.FixtureRequest) -> bool:
    """Whether the worker is async."""
    return bool(request.param == "tasks")


@pytest.fixture(params=["transport", "localqueue"])
def store(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=[*KINDS_BUT_MYSQL, exhaustive(MYSQL)])
def shop(request: pytest.FixtureRequest, tmp_path: Path, store: str, awaited: bool) -> Iterator[Shop]:
    """An application on each kind of database, with each queue and kind of worker."""
    with shop_on(request.param, tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture(params=cases_of_file_shop(EMPTIED))
def file_shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    """An application on a file, with each queue and kind of worker. Two more cases are on each server."""
    database, store, kind = request.param
    with shop_on(database, tmp_path, store, awaited=kind == "tasks") as shop:
        yield shop


@pytest.fixture
def sqlite_shop(tmp_path: Path, store: str, awaited: bool) -> Iterator[Shop]:
    """For what only SQLite has, such as its write lock."""
    with shop_on("open_engine", tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture(params=also_on_server("sqlite"))
def database(request: pytest.FixtureRequest) -> str:
    """Each database, for `shop_on`."""
    return str(request.param)


@pytest.fixture(params=also_on_server("sqlite"))
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """What `open` takes: a directory, or the URL of a database with empty stores."""
    if request.param == "sqlite":
        yield str(tmp_path)
    elif request.param == "mysql":
        url = mysql.database()
        yield url.set(drivername="mysql", query={}).render_as_string(hide_password=False)
        mysql.reuse(url)
    else:
        url = postgres.emptied_database()
        yield url.render_as_string(hide_password=False)
        postgres.reuse(url)


@pytest.fixture(autouse=True)
def no_time_to_stop(monkeypatch):
    """The handlers of these tests that run beyond their timeout hang, so the worker need not wait for them."""
    monkeypatch.setattr("qstore.worker.worker.TIME_TO_STOP", 0)


@pytest.fixture(params=["sqlite", POSTGRESQL, exhaustive(MYSQL)])
def empty_engine(request, tmp_path):
    with empty_database(request.param, tmp_path / "host.sqlite") as engine:
        yield engine


@pytest.fixture(params=[marked("postgresql", pytest.mark.postgresql), MYSQL])
def server(request):
    """Each server, for `shop_on`."""
    return request.param


@pytest.fixture
def server_shop(server, tmp_path, store, awaited):
    with shop_on(server, tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture
def postgres_shop(tmp_path, store, awaited):
    """For what MySQL lacks: roles of a transaction, `search_path`, deferred constraints, and workers with snapshots."""
    with shop_on("postgresql", tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture(params=["sqlite", POSTGRESQL, exhaustive(MYSQL)])
def sync_shop(request, tmp_path):
    with shop_on(request.param, tmp_path, "localqueue") as shop:
        yield shop
