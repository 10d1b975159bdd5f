"""The plugin with the options that choose cases, such as `--db` and `--slow`. `tests/README.md` explains them."""

import os
import re
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.support import ci_reports, covering, mysql, seeds, servers

_LISTED = (Path(__file__).parents[1] / "dear.txt").read_text(encoding="utf-8").splitlines()
DEAR = {line for line in _LISTED if not line.startswith("#")}
SLOW_FILE = re.compile(rb"^pytestmark = (\[\r?\n(    .*\n)*)?.*pytest\.mark\.slow", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("qstore").addoption
    databases = ("sqlite", "postgresql", "mysql")
    add("--db", action="append", choices=databases, help="run only the cases on this database; can be repeated")
    add("--slow", action="store_true", help="also run slow cases: each input and each database of a test")
    add("--all", action="store_true", help="also run the dear tests, and each value of each parameter")
    add("--sample", action="store_true", help="as --all, but of the further cases on a database only a quarter")
    add("--failed-in", type=Path, help="run only the cases whose latest result in CI's DIRECTORY/NAME is a failure")
    add("--product", action="store_true", help="run all cases, with each combination of parameters")
    add("--seed", type=int, help="add this number to the seeds of the random tests")
    add("--repeat-timing", action="store_true", help="repeat a failed test with the marker `timing` once")


def pytest_configure(config: pytest.Config) -> None:
    if "mysql" in _databases(config) and not mysql.GIVEN_URL:
        raise pytest.UsageError("--db mysql needs a server: set QSTORE_TEST_MYSQL_URL, or use .ci/with_mysql")
    if config.option.seed is not None:
        os.environ[seeds.VARIABLE] = str(config.option.seed)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import no slow file for the quick cases. pytest does not ask about a file on its command line."""
    if _wants_slow_cases(config) or not collection_path.match("test_*.py"):
        return None
    return True if SLOW_FILE.search(collection_path.read_bytes()) else None


@pytest.hookimpl(tryfirst=True)  # before `-k` and `-m`, so that the runs of parts add up to the whole
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    functions = defaultdict(list)
    for item in items:
        functions[item.nodeid.partition("[")[0]].append(item)
    named_files = _named_files(config)
    chosen = {case for cases in functions.values() for case in _choose(config, cases, named_files)}
    if config.option.failed_in is not None:
        chosen = _failed(chosen, config.option.failed_in)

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


def _wants_slow_cases(config: pytest.Config) -> bool:
    return bool(config.option.slow or config.option.sample or config.option.all or config.option.product)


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
    is_named = cases[0].path in named_files
    if not (is_named or _wants_slow_cases(config)):
        return quick
    with_each_input = covering.complete(quick, candidates, covering.inputs)
    in_ci = quick if _is_dear(cases[0]) else with_each_input
    for case in set(cases).difference(in_ci):
        case.add_marker(pytest.mark.exhaustive)
    if config.option.product or _names_cases(config):
        return cases
    if config.option.all or config.option.sample:
        with_each_value = covering.complete(with_each_input, cases, covering.values)
        return with_each_value if config.option.all else covering.sample(in_ci, with_each_value, seeds.seed_of(0))
    return with_each_input if is_named else in_ci


def _failed(cases: set[pytest.Item], reports: Path) -> set[pytest.Item]:
    """Return the cases that have failed in the reports with a name, or whose module could not be imported."""
    results = ci_reports.latest_results(reports.parent, reports.name)

    def has_failed(case: pytest.Item) -> bool:
        module = case.nodeid.partition("::")[0].removesuffix(".py").replace("/", ".")
        return results.get(f"{module}::{case.name}", results.get(module)) == "failed"

    return set(filter(has_failed, cases))


def _is_dear(item: pytest.Item) -> bool:
    """Whether `dear.txt` lists the function of a case, its file or its folder."""
    function = item.nodeid.partition("[")[0].removeprefix("tests/")
    file = function.partition("::")[0]
    return not DEAR.isdisjoint([function, file, file.partition("/")[0]])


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
