"""Which cases a plain `pytest` runs, and which ones `--rest` and `--ci` add. A test that is not mentioned here runs."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

import pytest

from tests.releases.versions import RELEASES

TESTS = Path(__file__).parent

SLOW = {"applications", "benchmarks", "concurrency", "explore", "fuzz", "plans", "releases", "transfer"}
"""Folders in which all tests are slow."""

NEEDS_TEST_ALL = {
    *("test_example_orders.py", "test_frames.py", "test_notebook.py", "test_other_tools.py", "test_plots.py"),
    *("test_temporary_views.py", "test_turso.py", "test_turso_driver.py", "test_turso_files.py"),
    *("test_activity_frames.py", "test_browser.py", "test_tracing.py", "test_view_beside_writers.py"),
    *("test_alienplatform.py", "test_harel.py", "test_pg8000.py", "test_gevent.py", "test_sentry.py"),
    "test_docstrings.py",
}
"""Files whose tests use packages of the extra `test-all`."""

EXHAUSTIVE = {"test_each_message_takes_effect_once_although_workers_are_killed_200_times"}
"""Longer runs of other tests. Only `--all` runs them."""

THINNED = ("concurrency/", "contract/", "dashboard/", "explore/", "integration/", "migration/", "transfer/")
"""Folders with the tests of the stores and their tools, which take most of the time. Most runs take a share."""

WHOLE = re.compile(
    r"(applications|benchmarks|fuzz|life_cycle|plans|setups|unit)/|docs/test_(?!types)"
    rf"|releases/test_(programs\.py.*\[{RELEASES[-1]}]|running_worker)"
    rf"|releases/test_stored_data\.py.*\[{RELEASES[-1]}-(postgresql calls|sqlite workflows)]"
)
"""Slow cases that `--ci` always runs. Of each other test, it runs a sample."""

SAMPLE_SIZES = {
    "concurrency/test_harness.py::test_stores_lose_and_repeat_nothing_during_random_faults": 1,
    "docs/test_types.py::test_code_blocks_pass_mypy_strict": 10,
    "open_transactions/test_writes.py::test_an_open_transaction_holds_back_only_the_calls_that_it_has_touched": 5,
}
"""Tests whose cases are too long to run them all, and how many of them `--ci` runs."""

ON_POSTGRESQL = ("calls/", "tasks/", "worker/")
"""Folders in which CI runs each test on PostgreSQL, if it has such a case."""

NEW_PYTHON = (
    "tasks/test_arguments.py",
    "tasks/test_definitions.py",
    "tasks/test_signatures.py",
    "unit/",
    "worker/test_arg",
)
"""Tests of annotations and signatures, which differ between versions of Python. `--rest` repeats all their cases."""

SHARE = 4
"""Of the other tests, `--rest` repeats one in so many. `thin` keeps as few of those in `THINNED`."""


def name_of(item: pytest.Item) -> str:
    """Return the name of a test without its parameters, such as `unit/test_demo.py::test_demo`."""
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


class Selection:
    """Chooses cases. They are the same in each run with one `rotation`, and differ from test to test."""

    def __init__(self, rotation: str) -> None:
        self._rotation = rotation

    def sample(self, items: Iterable[pytest.Item], size: int = 1) -> set[pytest.Item]:
        """Return some cases of each test."""
        cases = defaultdict(list)
        for item in sorted(items, key=lambda item: self._rank(item.nodeid)):
            cases[name_of(item)].append(item)
        return {item for of_test in cases.values() for item in of_test[:size]}

    def thin(self, items: Iterable[pytest.Item]) -> set[pytest.Item]:
        """Leave out most tests in `THINNED`, but no guarantee and no file."""
        ranked = sorted(items, key=lambda item: self._rank(name_of(item)))
        one_of_each_file = {item.path: name_of(item) for item in reversed(ranked)}
        named = guaranteed() | set(one_of_each_file.values())
        return {
            item
            for item in ranked
            if name_of(item) in named or not name_of(item).startswith(THINNED) or self._has_turn(item)
        }

    def quick(self, items: list[pytest.Item]) -> set[pytest.Item]:
        """Return the cases of a `pytest` without a path: one of each test after `thin`, and all of a guarantee."""
        named, default = guaranteed(), list(filter(_runs_by_default, items))
        return self.sample(self.thin(default)) | {item for item in default if name_of(item) in named}

    def rest(self, items: list[pytest.Item]) -> set[pytest.Item]:
        """Return one case of each test that `quick` leaves out, and some to repeat on another version of Python."""
        default = list(filter(_runs_by_default, items))
        quick = self.quick(default)
        others = self.sample(item for item in default if item not in quick)
        has_other = set(map(name_of, others))
        repeated = self.sample(item for item in quick if self._has_turn(item) and name_of(item) not in has_other)
        return others | repeated | {item for item in default if name_of(item).startswith(NEW_PYTHON)}

    def for_ci(self, items: list[pytest.Item]) -> set[pytest.Item]:
        """Return the slow cases that CI runs, and one on PostgreSQL for each test of tasks that would have none."""
        named = guaranteed() - SAMPLE_SIZES.keys()
        slow = self.thin(
            item for item in items if not _runs_by_default(item) and name_of(item).split("::")[-1] not in EXHAUSTIVE
        )
        whole = {item for item in slow if name_of(item) in named or WHOLE.match(item.nodeid.removeprefix("tests/"))}
        for name, size in SAMPLE_SIZES.items():
            whole |= self.sample((item for item in slow if name_of(item) == name), size)
        on_server = {name_of(item) for item in self.quick(items) | self.rest(items) if is_on_postgresql(item.nodeid)}
        unrun = slow | set(filter(_runs_by_default, items))
        lacking = [item for item in unrun if name_of(item).startswith(ON_POSTGRESQL) and name_of(item) not in on_server]
        added = self.sample(item for item in lacking if is_on_postgresql(item.nodeid))
        covered = {name_of(item) for item in whole | added if not name_of(item).startswith("releases/")}
        return whole | added | self.sample(item for item in slow - whole if name_of(item) not in covered)

    def _has_turn(self, item: pytest.Item) -> bool:
        return self._rank(name_of(item))[0] % SHARE == 0

    def _rank(self, text: str) -> bytes:
        return sha256(f"{self._rotation} {text}".encode()).digest()


def is_on_postgresql(case: str) -> bool:
    """Whether the parameters in the id of a case name PostgreSQL or one of its drivers."""
    return re.search(r"\[.*(postgres|asyncpg|psycopg)", case) is not None


def _runs_by_default(item: pytest.Item) -> bool:
    parts = name_of(item).partition("::")[0].split("/")
    return not item.get_closest_marker("slow") and (SLOW | NEEDS_TEST_ALL).isdisjoint(parts)
