"""Fixtures for the tests of workers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.worker.shop import DATABASES, Shop, shop_on


@pytest.fixture(params=["threads", "tasks"])
def awaited(request: pytest.FixtureRequest) -> bool:
    """Whether the worker is async."""
    return bool(request.param == "tasks")


@pytest.fixture(params=["transport", "localqueue"])
def store(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(
    params=[pytest.param(it, marks=[pytest.mark.slow] * (it in ("recipe", "open_engine"))) for it in DATABASES]
)
def shop(request: pytest.FixtureRequest, tmp_path: Path, store: str, awaited: bool) -> Iterator[Shop]:
    """An application on each kind of database, with each queue and kind of worker."""
    with shop_on(request.param, tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture
def file_shop(tmp_path: Path, store: str, awaited: bool) -> Iterator[Shop]:
    """An application on SQLite. For tests of what does not depend on the database."""
    with shop_on("open_engine", tmp_path, store, awaited=awaited) as shop:
        yield shop


@pytest.fixture(autouse=True)
def no_time_to_stop(monkeypatch):
    """The handlers of these tests that run beyond their timeout hang, so the worker need not wait for them."""
    monkeypatch.setattr("qstore.worker.worker.TIME_TO_STOP", 0)
