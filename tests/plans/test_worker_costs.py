"""A plain task pays only for what it uses. `python -m tests.plans.worker_costs -v` shows where the calls are."""

import sys

import pytest

from tests.plans import worker_costs
from tests.plans.fresh_process import in_fresh_process
from tests.support import postgres

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


MOST_CALLS = {"empty task": 161, "task with a row": 361}
"""The counts of 0.15.0, with the oldest libraries."""

SLACK = 1.1
"""The versions of the libraries differ, and so does the number of times that the worker's threads wake each other."""

UNUSED = ("contextlib.py", "tasks/steps/", "admission.py", "private_scopes.py", "tasks/current.py")


@pytest.fixture(scope="module")
def found():
    url = postgres.empty_database()
    yield in_fresh_process(worker_costs.counted, url)
    postgres.drop(url)


@pytest.mark.skipif(sys.version_info[:2] != (3, 15), reason="the number of calls depends on the Python version")
@pytest.mark.parametrize("work", MOST_CALLS)
def test_a_task_makes_hardly_more_calls_than_it_did(found, work):
    assert MOST_CALLS[work] / 2 < sum(found[work].values()) <= MOST_CALLS[work] * SLACK


def test_a_plain_task_builds_nothing_for_other_features(found):
    used = {name for calls in found.values() for name, count in calls.items() if count >= 0.9}
    assert [name for name in used if any(part in name for part in UNUSED)] == []
