"""Which cases a plain `pytest` runs, and which ones `--ci` adds. A test that is not mentioned here runs."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

import pytest

from tests.releases.versions import RELEASES

TESTS = Path(__file__).parent

SLOW = {
    "applications",
    "benchmarks",
    "concurrency",
    "explore",
    "fuzz",
    "mysql_servers",
    "plans",
    "releases",
    "transfer",
}
"""Folders in which all tests are slow."""

NEEDS_TEST_ALL = {
    *("test_example_orders.py", "test_frames.py", "test_notebook.py", "test_other_tools.py", "test_plots.py"),
    *("test_temporary_views.py", "test_turso.py", "test_turso_driver.py", "test_turso_files.py"),
    *("test_activity_frames.py", "test_browser.py", "test_tracing.py", "test_view_beside_writers.py"),
    *("test_alienplatform.py", "test_harel.py", "test_pg8000.py", "test_work_with_gevent.py", "test_sentry.py"),
    "test_docstrings.py",
    "test_steps_view.py",
}
"""Files whose tests use packages of the extra `test-all`."""

EXHAUSTIVE = {"test_each_message_takes_effect_once_although_workers_are_killed_200_times"}
"""Longer runs of other tests. Only `--all` runs them."""

STORES = (
    "concurrency/",
    "contract/",
    "dashboard/",
    "explore/",
    "integration/",
    "migration/",
    "mysql_servers/",
    "transfer/",
)
"""Folders whose tests take turns."""

TASKS = ("calls/", "life_cycle/", "tasks/", "worker/")
"""Their tests take turns too. `--ci` adds each one that the plain runs leave out, on PostgreSQL if possible."""

PERIOD = 4
"""The number of rotations in which each test has its turn once."""

PLAIN_RUNS = 2
"""How often `.ci/run` runs a plain `pytest`, each time with the next rotation."""

ON_WINDOWS = (
    "contract/test_localkv_put.py",
    "integration/sqlite/test_paths.py",
    "integration/test_systems.py",
    "worker/test_signals.py",
)
"""The files whose quick cases `.ci/run` runs under Wine. It adds a few slow cases of `cli/test_work_processes.py`."""

WHOLE = re.compile(
    r"(benchmarks|fuzz|plans|unit)/|applications/test_(?!applications)|docs/test_(?!types)"
    rf"|releases/test_programs\.py.*\[{RELEASES[-1]}]"
    rf"|releases/test_stored_data\.py.*\[{RELEASES[-1]}-(postgresql calls|sqlite pauses)]"
)
"""Slow cases that `--ci` always runs. Of each other test, it runs a sample."""

CASES_OF_A_GUARANTEE = 2
"""How many slow cases `--ci` runs of a test in docs/guarantees.md. A plain `pytest` runs all quick ones."""

SAMPLE_SIZES = {
    "applications/test_applications.py::test_both_ways_of_migrating_go_up_and_down_on_both_databases": 1,
    "applications/test_applications.py::test_the_same_tests_pass_with_and_without_qstore": 2,
    "concurrency/test_harness.py::test_stores_lose_and_repeat_nothing_during_random_faults": 1,
    "docs/test_types.py::test_code_blocks_pass_mypy_strict": 3,
    "life_cycle/test_histories.py::test_long_histories_agree_with_the_model": 2,
    "releases/test_stored_data.py::test_stores_of_a_release_keep_their_rows_and_work": 1,
    "setups/test_tour.py::test_each_feature_works": 4,
}
"""Tests whose cases are too long to run them all, and how many of them `--ci` runs."""


def name_of(item: pytest.Item) -> str:
    """Return the name of a test without its parameters, such as `cli/test_demo.py::test_demo`."""
    return item.nodeid.removeprefix("tests/").partition("[")[0]


def guaranteed() -> set[str]:
    """Return the names of the tests in docs/guarantees.md. Each function there follows its file."""
    text = (TESTS.parent / "docs" / "guarantees.md").read_text(encoding="utf-8")
    names, file = set(), ""
    for word in re.findall(r"`([\w/]+\.py|test_\w+)`", text):
        if word.endswith(".py"):
            file = word
        else:
            names.add(f"{file}::{word}")
    return names


def plain(items: list[pytest.Item], rotation: int) -> set[pytest.Item]:
    """Return one quick case of each test that has its turn, and all quick cases of a guarantee."""
    named, quick = guaranteed(), list(filter(_is_quick, items))
    return _sample(_in_turn(quick, rotation), rotation) | {item for item in quick if name_of(item) in named}


def for_ci(items: list[pytest.Item], rotation: int) -> set[pytest.Item]:
    """Return the cases that CI adds to its plain runs."""
    items = [item for item in items if name_of(item).split("::")[-1] not in EXHAUSTIVE]
    slow = [item for item in items if not _is_quick(item)]
    chosen = {item for item in slow if WHOLE.match(item.nodeid.removeprefix("tests/"))}

    sample_sizes = dict.fromkeys(guaranteed(), CASES_OF_A_GUARANTEE) | SAMPLE_SIZES
    sampled = [item for item in slow if name_of(item) in sample_sizes]
    for name, size in sample_sizes.items():
        chosen |= _sample((item for item in sampled if name_of(item) == name), rotation, size)

    of_tasks = [item for item in items if name_of(item).startswith(TASKS)]
    in_turn = _in_turn(slow, rotation).difference(of_tasks)
    chosen |= _sample(_of_other_tests(in_turn, than=chosen), rotation)
    return chosen | _remaining_of_tasks(of_tasks, chosen, rotation)


def _remaining_of_tasks(items: list[pytest.Item], chosen: set[pytest.Item], rotation: int) -> set[pytest.Item]:
    """Return one case of each test that is neither in the plain runs nor chosen, on PostgreSQL if possible.

    A test in a small file has its turn in each run of CI. It also gets such a case, or it would never have one.
    """
    done = {item for run in range(PLAIN_RUNS) for item in plain(items, rotation + run)}
    later = {item for run in range(PLAIN_RUNS, PERIOD) for item in plain(items, rotation + run)}
    on_server = {item for item in items if is_on_postgresql(item.nodeid)}
    covered = _of_other_tests(done, than=later) | (on_server & (done | chosen))
    added = _sample(_of_other_tests(on_server, than=covered), rotation)
    return added | _sample(_of_other_tests(items, than=done | chosen | added), rotation)


def for_mysql(items: list[pytest.Item], rotation: int) -> set[pytest.Item]:
    """Return one case on MySQL or MariaDB of each test that has its turn."""
    on_mysql = [item for item in items if "mysql" in item.nodeid]
    return _sample(_in_turn(on_mysql, rotation), rotation)


def _sample(items: Iterable[pytest.Item], rotation: int, size: int = 1) -> set[pytest.Item]:
    """Return some cases of each test."""
    cases = defaultdict(list)
    for item in sorted(items, key=lambda item: _hash(f"{rotation} {item.nodeid}")):
        cases[name_of(item)].append(item)
    return {item for of_test in cases.values() for item in of_test[:size]}


def _of_other_tests(items: Iterable[pytest.Item], than: set[pytest.Item]) -> set[pytest.Item]:
    """Return the cases of the tests that have no case in `than`."""
    names = set(map(name_of, than))
    return {item for item in items if name_of(item) not in names}


def _in_turn(items: list[pytest.Item], rotation: int) -> set[pytest.Item]:
    """Return the cases of the tests that have their turn. In each file, at least one has."""
    files, names = defaultdict(set), set()
    for item in items:
        files[item.path].add(name_of(item))
    for of_file in files.values():
        tests = sorted(of_file, key=_hash)
        takes_turns = tests[0].startswith(STORES + TASKS)
        period = min(len(tests), PERIOD) if takes_turns else 1
        names.update(tests[(rotation + _hash(tests[0])) % period :: period])
    return {item for item in items if name_of(item) in names}


def _hash(text: str) -> int:
    return int.from_bytes(sha256(text.encode()).digest())


def is_on_postgresql(case: str) -> bool:
    """Whether the parameters in the id of a case name PostgreSQL or one of its drivers."""
    return re.search(r"\[.*(postgres|asyncpg|psycopg)", case) is not None


def _is_quick(item: pytest.Item) -> bool:
    parts = name_of(item).partition("::")[0].split("/")
    return not item.get_closest_marker("slow") and (SLOW | NEEDS_TEST_ALL).isdisjoint(parts)
