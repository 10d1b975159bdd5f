"""Fixtures for the tests of workers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import postgres
from tests.support.marks import POSTGRESQL, exhaustive
from tests.support.shop import EMPTIED, Shop, also_on_server, cases_of_file_shop, shop_on


@pytest.fixture(params=["threads", "tasks"])
def awaited(request: pytest.FixtureRequest) -> bool:
    """Whether the worker is async."""
    return bool(request.param == "tasks")


@pytest.fixture(params=["transport", "localqueue"])
def store(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["sqlite", exhaustive("recipe"), exhaustive("open_engine"), POSTGRESQL])
def shop(request: pytest.FixtureRequest, tmp_path: Path, store: str, awaited: bool) -> Iterator[Shop]:
    """An application on each kind of database, with each queue and kind of worker."""
    with shop_on(request.param, tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture(params=cases_of_file_shop(EMPTIED))
def file_shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    """An application on a file, with each queue and kind of worker. Two slow cases are on PostgreSQL."""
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
    else:
        url = postgres.emptied_database()
        yield url.render_as_string(hide_password=False)
        postgres.reuse(url)


@pytest.fixture(autouse=True)
def no_time_to_stop(monkeypatch):
    """The handlers of these tests that run beyond their timeout hang, so the worker need not wait for them."""
    monkeypatch.setattr("qstore.worker.worker.TIME_TO_STOP", 0)


@pytest.fixture
def server_shop(tmp_path, store, awaited):
    with shop_on("postgresql", tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture(params=["sqlite", POSTGRESQL])
def sync_shop(request, tmp_path):
    with shop_on(request.param, tmp_path, "localqueue") as shop:
        yield shop
