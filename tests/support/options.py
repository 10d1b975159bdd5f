"""The plugin with the options `--db`, `--slow`, `--all`, `--seed` and `--repeat-timing`."""

from __future__ import annotations

import os
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.support import mysql, seeds, servers


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("qstore").addoption
    databases = ("sqlite", "postgresql", "mysql")
    add("--db", action="append", choices=databases, help="run only the cases on this database; can be repeated")
    add("--slow", action="store_true", help="also run the slow cases of folders, as of a named file")
    add("--all", action="store_true", help="also run the slow and the exhaustive cases")
    add("--seed", type=int, help="add this number to the seeds of the random tests")
    add("--repeat-timing", action="store_true", help="repeat a failed test with the marker `timing` once")


def pytest_configure(config: pytest.Config) -> None:
    if "mysql" in _databases(config) and not mysql.GIVEN_URL:
        raise pytest.UsageError("--db mysql needs a server: set QSTORE_TEST_MYSQL_URL, or use .ci/with_mysql")
    if config.option.seed is not None:
        os.environ[seeds.VARIABLE] = str(config.option.seed)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected, deselected = [], []
    named_files = _named_files(config)
    for item in items:
        if _is_selected(item, named_files):
            selected.append(item)
        else:
            deselected.append(item)
        if config.option.repeat_timing and item.get_closest_marker("timing"):
            item.add_marker(pytest.mark.flaky(reruns=1))
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any, Any]:
    with servers.only(_markers(item)):
        return (yield)


def _databases(config: pytest.Config) -> list[str]:
    return config.option.db or ["sqlite", "postgresql"]


def _markers(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def _database(markers: set[str]) -> str:
    """A case that uses both servers belongs to MySQL, which not every machine has."""
    if "mysql" in markers:
        return "mysql"
    return "postgresql" if "postgresql" in markers else "sqlite"


def _named_files(config: pytest.Config) -> set[Path]:
    """Return the paths on the command line, without `::test_name`. A file among them runs its slow cases too."""
    names = (argument.partition("::")[0] for argument in config.args)
    return {Path(os.path.abspath(config.invocation_params.dir / name)) for name in names}


def _is_selected(item: pytest.Item, named_files: set[Path]) -> bool:
    markers = _markers(item)
    if _database(markers) not in _databases(item.config):
        return False
    if item.config.option.all:
        return True
    if "exhaustive" in markers or _has_exhaustive_parameters(item):
        return False
    return item.config.option.slow or "slow" not in markers or item.path in named_files


def _has_exhaustive_parameters(item: pytest.Item) -> bool:
    """Whether a case has all parameters that a marker `exhaustive_if` names. A list stands for any of its values."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}

    def has(name: str, wanted: object) -> bool:
        values = wanted if isinstance(wanted, list) else [wanted]
        return name in parameters and parameters[name] in values

    for marker in item.iter_markers("exhaustive_if"):
        if all(has(name, wanted) for name, wanted in marker.kwargs.items()):
            return True
    return False
