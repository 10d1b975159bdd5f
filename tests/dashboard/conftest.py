"""Stores and dashboards for the tests of the server."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from qstore import LocalQueueRepository, dashboard, open_engine
from tests.support.dashboard_pages import Shop


@pytest.fixture
def queue(tmp_path: Path) -> Iterator[LocalQueueRepository]:
    """A queue in the data directory `tmp_path`."""
    with LocalQueueRepository.open(tmp_path) as queue:
        yield queue


@pytest.fixture
def create(tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Create dashboards, by default of `tmp_path` and for writers. They are closed after the test."""
    apps = []

    def create(target: Any = tmp_path, *, kind: str = "wsgi", authorize: Any = lambda _: "write", **named: Any) -> Any:
        apps.append(getattr(dashboard, kind)(target, authorize=authorize, **named))
        return apps[-1]

    yield create
    for app in apps:
        app.close()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    engine = open_engine(tmp_path / "shop.sqlite", durability="normal")
    yield Shop(engine)
    engine.dispose()


@pytest.fixture
def without_doctor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each dashboard runs `doctor` once, which takes longer than most tests."""
    monkeypatch.setattr("qstore.dashboard.checkup.examine", lambda *_, **__: [])
