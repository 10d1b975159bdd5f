"""Runs the harness briefly. `python -m tests.concurrency.harness` runs for longer."""

import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from qstore import TransportRepository
from tests.concurrency.harness.broken import VARIANTS
from tests.concurrency.harness.disks import not_possible
from tests.concurrency.harness.kill_points import REVISION_POINTS
from tests.concurrency.harness.other_programs import check_after_kill, downgrade_and_upgrade
from tests.concurrency.harness.rounds import Round, run
from tests.support.marks import exhaustive, exhaustive_except, on_postgresql
from tests.support.processes import children
from tests.support.seeds import seed_of
from tests.support.situations import new_store

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parent.parent.parent

IN_TWO = "a revision in two transactions"

NO_EVENT_LOOP = r"(?s)Exception ignored in: <function BaseEventLoop.__del__.*?no attribute '_ssock'\n"
"""What Python prints if it cannot create an event loop, because a fault has used up all file descriptors."""


@pytest.mark.parametrize(
    ("backend", "seconds", "steps"),
    [
        ("opened", 8, 3000),
        exhaustive(pytest.param("async", 8, 3000)),
        exhaustive(on_postgresql(pytest.param("psycopg", 8, 3000))),
        exhaustive(on_postgresql(pytest.param("asyncpg", 8, 3000))),
        exhaustive(pytest.param("turso", 3, 1500)),
    ],
)
def test_stores_lose_and_repeat_nothing_during_random_faults(backend: str, seconds: int, steps: int) -> None:
    command = [sys.executable, "-m", "tests.concurrency.harness", "--backend", backend, "--seconds", f"{seconds}"]
    command += ["--processes", "3", "--steps", f"{steps}", "--counts"]
    counted = Counter[str]()
    enough = Counter({"calls done": 100, "processes killed": 1})
    # A busy machine needs several runs.
    while enough - counted or sum(what.startswith("fault ") for what in counted) < 5:
        counted["runs"] += 1
        seeded = [*command, "--seed", str(seed_of(counted["runs"]))]
        done = subprocess.run(seeded, capture_output=True, text=True, cwd=ROOT, check=False)
        errors = re.sub(NO_EVENT_LOOP, "", done.stderr)
        assert (done.returncode, errors) == (0, ""), done.stdout[-10_000:] + errors
        for what, number in re.findall(r"^  (.+): ([\d,]+)$", done.stdout, re.M):
            counted[what] += int(number.replace(",", ""))


@pytest.mark.exhaustive_if(variant="a publish in two transactions")
@pytest.mark.parametrize(
    "variant",
    exhaustive_except(
        ["an ack without a fence", "a publish in two transactions"], [name for name in VARIANTS if name != IN_TWO]
    ),
)
def test_harness_detects_a_version_with_a_bug(variant: str) -> None:
    _, found_as, faults = VARIANTS[variant]
    if missing := not_possible(faults):
        pytest.skip(f"not possible here: {missing}")
    for seed in range(5):  # on a busy machine, a round may end before the necessary fault
        found = run(Round("opened", f"{seed}", 1, faults, processes=3, steps=5_000, variant=variant))
        if found.kinds.intersection(found_as):
            return
    pytest.fail(f"the bug was not detected: {found.wrong[:5]}")


def test_process_killed_in_a_revision_leaves_a_complete_store(tmp_path: Path) -> None:
    path = new_store(tmp_path, "transport")
    with TransportRepository.open(path, event_type=str) as transport:
        transport.publish("g", "event")
    for point in REVISION_POINTS:
        assert _check_after_kill_at(path, point, None) == [], point
    assert _check_after_kill_at(path, "INSERT INTO", IN_TWO)


def _check_after_kill_at(path: Path, point: str, variant: str | None) -> Any:
    """Kill a process at this point of a revision. Return what is wrong with the store."""
    with children((downgrade_and_upgrade, path, 60, (point, 1), variant)) as [dying]:
        dying.go()
        dying.process.join(60)
        assert dying.process.exitcode == -signal.SIGKILL
    with children((check_after_kill, path)) as [looking]:
        return looking.result()
