"""The plugin with the options `--db`, `--slow`, `--all`, `--product`, `--seed` and `--repeat-timing`."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.support import covering, mysql, seeds, servers


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("qstore").addoption
    databases = ("sqlite", "postgresql", "mysql")
    add("--db", action="append", choices=databases, help="run only the cases on this database; can be repeated")
    add("--slow", action="store_true", help="also run the slow cases of folders, as of a named file")
    add("--all", action="store_true", help="also run exhaustive cases, until each value of each parameter has run")
    add("--product", action="store_true", help="run all cases, with each combination of parameters")
    add("--seed", type=int, help="add this number to the seeds of the random tests")
    add("--repeat-timing", action="store_true", help="repeat a failed test with the marker `timing` once")


def pytest_configure(config: pytest.Config) -> None:
    if "mysql" in _databases(config) and not mysql.GIVEN_URL:
        raise pytest.UsageError("--db mysql needs a server: set QSTORE_TEST_MYSQL_URL, or use .ci/with_mysql")
    if config.option.seed is not None:
        os.environ[seeds.VARIABLE] = str(config.option.seed)


@pytest.hookimpl(tryfirst=True)  # before `-k` and `-m`, so that the runs of parts add up to the whole
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    functions = defaultdict(list)
    for item in items:
        functions[item.nodeid.partition("[")[0]].append(item)
    named_files = _named_files(config)
    chosen = {case for cases in functions.values() for case in _choose(config, cases, named_files)}

    selected, deselected = [], []
    for item in items:
        if item in chosen and _database(_markers(item)) in _databases(config):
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


def _choose(config: pytest.Config, cases: list[pytest.Item], named_files: set[Path]) -> list[pytest.Item]:
    """Return the cases of one function that the options ask for, on all databases.

    Each case that `--slow` leaves out gets the marker `exhaustive`, so that `--all -m exhaustive` runs the rest.
    """
    candidates = [case for case in cases if not _is_exhaustive(case)]
    quick = [case for case in candidates if not case.get_closest_marker("slow")]
    is_further_asked = config.option.slow or config.option.all or config.option.product
    if not is_further_asked and cases[0].path not in named_files:
        return quick
    in_ci = covering.complete(quick, candidates, covering.inputs)
    for case in set(cases).difference(in_ci):
        case.add_marker(pytest.mark.exhaustive)
    if config.option.product or _names_cases(config):
        return cases
    if config.option.all:
        return covering.complete(in_ci, cases, covering.values)
    return in_ci


def _names_cases(config: pytest.Config) -> bool:
    """Whether the command line names single cases, as in `test_put[sqlite]`."""
    return all(argument.endswith("]") for argument in config.args)


def _is_exhaustive(item: pytest.Item) -> bool:
    return item.get_closest_marker("exhaustive") is not None or _has_exhaustive_parameters(item)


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
