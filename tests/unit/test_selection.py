"""CI runs `pytest` and `pytest --ci`. Together they leave out no file and no guarantee."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.selection import EXHAUSTIVE, PLAIN_RUNS, TASKS, TESTS, guaranteed, is_on_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]  # collects all tests


def collected(*arguments: str, rotation: int = 0) -> set[str]:
    """In a new interpreter: pytest refuses plugins that a prepared process has imported already."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider", *arguments]
    env = {**os.environ, "QSTORE_TEST_ROTATION": str(rotation)}
    done = subprocess.run(command, env=env, cwd=TESTS.parent, timeout=300, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"^tests/(\S+::.+)$", done.stdout, re.MULTILINE))


def names(cases):
    return {case.partition("[")[0] for case in cases}


def test_ci_selects_every_guarantee_and_every_file_and_each_test_of_tasks() -> None:
    """One test, because each process of a parallel run would collect again."""
    runs = [collected(rotation=each) for each in range(PLAIN_RUNS)]
    quick, slow = set[str]().union(*runs), collected("--ci")
    selected = quick | slow

    assert len(guaranteed()) > 10
    assert guaranteed() - names(selected) == set()

    files = {path.relative_to(TESTS).as_posix() for path in TESTS.rglob("test_*.py")}
    files = {file for file in files if not re.match(r"applications/\w+/", file)}  # test_applications.py runs these
    files.remove("applications/test_zope.py")  # it has cases only with the extra `applications`
    assert files - {case.partition("::")[0] for case in selected} == set()

    of_tasks = collected("--all", *(f"tests/{each}" for each in TASKS))
    on_server = set(filter(is_on_postgresql, of_tasks))
    assert len(names(on_server)) > 200
    left_out = names(on_server) - names(quick) - names(slow & on_server)
    assert {name.split("::")[-1] for name in left_out} <= EXHAUSTIVE

    assert {name.split("::")[-1] for name in names(of_tasks) - names(selected)} <= EXHAUSTIVE
    assert slow & quick == set()
    assert len(runs[0] & runs[1]) < len(runs[0]) / 3
