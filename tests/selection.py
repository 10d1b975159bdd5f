"""Which tests `pytest tests` runs, and which ones `pytest --ci` adds. A test that is not mentioned here runs."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from zlib import crc32

import pytest

TESTS = Path(__file__).parent

SLOW = {"applications", "benchmarks", "concurrency", "explore", "fuzz", "plans", "releases", "transfer"}
"""Folders in which all tests are slow."""

NEEDS_TEST_ALL = {
    *("test_example_orders.py", "test_frames.py", "test_notebook.py", "test_other_tools.py", "test_plots.py"),
    *("test_temporary_views.py", "test_turso.py", "test_turso_driver.py", "test_turso_files.py"),
    *("test_activity_frames.py", "test_browser.py", "test_tracing.py", "test_view_beside_writers.py"),
    *("test_alienplatform.py", "test_harel.py", "test_pg8000.py", "test_gevent.py"),
}
"""Files whose tests use packages of the extra `test-all`."""

EXHAUSTIVE = {"test_each_message_takes_effect_once_although_workers_are_killed_200_times"}
"""Longer runs of other tests. Only `--all` runs them."""

OLDER_RELEASES = re.compile(
    r"test_programs\.py.*\[(11ec57e|96f4214)]"
    r"|test_deployment\.py.*\[(11ec57e|392be8a-)"
    r"|test_stored_data\.py.*\[(02f065f-(files|sqlite)|11ec57e-(postgresql|turso)|96f4214-postgresql|392be8a-\w+)]"
    r"|test_stored_data\.py.*\[(?!392be8a).* calls]"
)
"""Cases that only `--all` runs. With `--ci`, a similar release stands for each of them."""

SAMPLED = (
    *("concurrency/", "contract/", "explore/", "integration/", "tasks/", "transfer/", "worker/"),
    *("migration/test_killed.py", "releases/test_installation.py"),
)
"""Folders and files with so many cases, or such long ones, that `--ci` runs a sample of each test."""

NOT_SAMPLED = (
    *("concurrency/test_kill.py", "concurrency/test_sequences.py", "transfer/test_layouts.py"),
    "transfer/test_histories.py",
    *("integration/test_alienplatform.py", "integration/test_harel.py"),
)
"""Files in these folders whose cases all run."""

SESSIONS = ("session", "async session", "postgres session", "asyncpg session")
"""The back ends in an application's session. `--ci` runs the whole contract on them."""

SAMPLE_SIZE = 1
"""The number of cases of one test in a sample."""

QUICK_SIZE = 2
"""The number of cases of one test in a `pytest` without a path, which has 5 minutes. `pytest tests` runs all."""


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


def sample(items: Iterable[pytest.Item], size: int = SAMPLE_SIZE) -> set[pytest.Item]:
    """Return some cases of each test. They are the same in every run, and differ from test to test.

    Cases on `localkv.v2` come first, because the contract has run on the first format before.
    """
    cases = defaultdict(list)
    for item in sorted(items, key=lambda item: (not _repeats_on_v2(item), crc32(item.nodeid.encode()))):
        cases[name_of(item)].append(item)
    return {item for of_test in cases.values() for item in of_test[:size]}


def quick(items: list[pytest.Item]) -> set[pytest.Item]:
    """Return the cases of a `pytest` without a path: some of each test, and all of a guarantee."""
    named = guaranteed()
    return sample(items, QUICK_SIZE) | {item for item in items if name_of(item) in named}


def for_ci(items: Iterable[pytest.Item]) -> set[pytest.Item]:
    """Return the cases that CI runs in addition to `pytest tests`."""
    named = guaranteed()
    rest = [item for item in items if not _runs_by_default(item) and name_of(item).split("::")[-1] not in EXHAUSTIVE]
    rest = [item for item in rest if not OLDER_RELEASES.search(item.nodeid)]
    whole = {item for item in rest if name_of(item) in named or not _is_sampled(item)}
    return whole | sample(item for item in rest if item not in whole)


def _runs_by_default(item: pytest.Item) -> bool:
    parts = name_of(item).partition("::")[0].split("/")
    return not item.get_closest_marker("slow") and (SLOW | NEEDS_TEST_ALL).isdisjoint(parts)


def _repeats_on_v2(item: pytest.Item) -> bool:
    return hasattr(item, "callspec") and item.callspec.params.get("kv_format") == "localkv.v2"


def _is_sampled(item: pytest.Item) -> bool:
    if _repeats_on_v2(item):
        return True
    name = name_of(item)
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    if name.startswith("contract/") and any(isinstance(value, str) and value in SESSIONS for value in values):
        return False
    return name.startswith(SAMPLED) and not name.startswith(NOT_SAMPLED)
