"""Runs the stress test briefly. `python -m tests.concurrency.postgres_stress` runs for longer."""

from collections import Counter

import pytest

from tests.concurrency.postgres_stress import LOADS, Load, run_stress_test
from tests.support import postgres
from tests.support.marks import exhaustive_except

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


@pytest.mark.parametrize("load", exhaustive_except(["10 groups"], LOADS))
def test_eight_processes_lose_nothing_while_processes_and_sessions_are_killed(load: str) -> None:
    enough = Counter({"published": 100, "held": 100, "acked": 100, "processes killed": 1, "sessions ended": 1})
    counts = Counter[str]()
    while enough - counts:  # a busy machine needs several runs
        url = postgres.database()
        outcome = run_stress_test(url, 10, LOADS[load])
        postgres.drop(url)
        assert outcome.faults == Counter()
        counts += outcome.counts


def test_stress_test_detects_the_errors_of_the_obvious_claim() -> None:
    for seconds in (4, 10, 25):  # on a busy machine, a short run can end before two claims meet
        url = postgres.database()
        faults = run_stress_test(url, seconds, Load(4, 0.5), naive=True).faults
        postgres.drop(url)
        if faults["two in flight"]:
            return
    pytest.fail("the errors were not detected")
