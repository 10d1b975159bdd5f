"""Applications on each database. The tables are created once, and each test finds them empty."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from shutil import copyfile
from typing import Any

import pytest
from sqlalchemy import URL, create_engine

from tests.support import postgres
from tests.support.application import Application, Own
from tests.support.backends import ManualClock
from tests.support.marks import POSTGRESQL, exhaustive, on_postgresql
from tests.support.shared_database import SharedDatabase


def _create_tables(url: str | URL) -> None:
    engine = create_engine(url)
    Own.metadata.create_all(engine)
    Application(engine, ManualClock()).base.metadata.create_all(engine)
    engine.dispose()


@pytest.fixture(scope="session")
def tasks_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tasks") / "template.sqlite"
    _create_tables(f"sqlite:///{path}")
    return path


@pytest.fixture(scope="session")
def tasks_database() -> Iterator[SharedDatabase]:
    database = SharedDatabase(_create_tables)
    yield database
    database.drop()


@contextmanager
def _application(request: pytest.FixtureRequest, kind: str) -> Iterator[Application]:
    clock, is_async = ManualClock(), kind.startswith("async")
    if kind.endswith("sqlite"):
        path = copyfile(request.getfixturevalue("tasks_file"), request.getfixturevalue("tmp_path") / "app.sqlite")
        engine = create_engine(f"sqlite:///{path}")
        yield Application(engine, clock, is_async=is_async)
    else:
        engine = create_engine(request.getfixturevalue("tasks_database").clean())
        with postgres.connect(engine.url) as connection:
            clock.control(connection)
            yield Application(engine, clock, is_async=is_async)
    engine.dispose()


def _applications(kinds: list[Any], meaning: str) -> Any:
    def each(request: pytest.FixtureRequest) -> Iterator[Application]:
        with _application(request, request.param) as application:
            yield application

    each.__doc__ = meaning
    return pytest.fixture(params=kinds)(each)


app = _applications(["sqlite", POSTGRESQL], "Both databases, with sync workers.")
each_database = _applications(["sqlite", POSTGRESQL], "The same as `app`.")
each_app = _applications(
    ["sqlite", exhaustive(POSTGRESQL), exhaustive("async sqlite"), on_postgresql("async postgresql")],
    "Also with async workers.",
)
on_server = _applications(
    [POSTGRESQL, on_postgresql("async postgresql")], "For transactions that are open at the same time."
)
