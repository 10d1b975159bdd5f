"""CI runs `pytest`, the whole contract and `pytest --ci`. Together they leave out no file and no guarantee."""

from __future__ import annotations

import re

import pytest

from tests.programs import run
from tests.selection import TESTS, guaranteed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]  # collects all tests


def collected(*arguments: str) -> set[str]:
    done = run(
        "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider", *arguments, cwd=TESTS.parent, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"^tests/(\S+::.+)$", done.stdout, re.MULTILINE))


def test_ci_selects_every_guarantee_every_file_and_the_contract_in_a_session() -> None:
    """One test, because each process of a parallel run would collect again."""
    selected = collected() | collected("tests/contract") | collected("--ci")

    assert len(guaranteed()) > 10
    assert guaranteed() - {case.partition("[")[0] for case in selected} == set()

    files = {path.relative_to(TESTS).as_posix() for path in TESTS.rglob("test_*.py")}
    files = {file for file in files if not re.match(r"applications/\w+/", file)}  # test_applications.py runs these
    files.remove("applications/test_zope.py")  # it has cases only with the extra `applications`
    assert files - {case.partition("::")[0] for case in selected} == set()

    in_a_session = re.compile(r"[\[-](\w+ )?session[\]-]")
    every = collected("--all", "tests/contract")
    on_v2 = {case for case in every if re.search(r"\[(.*-)?localkv\.v2[\]-]", case)}
    contract = {case for case in every - on_v2 if in_a_session.search(case)}
    assert len(contract) > 1000
    assert contract - selected == set()

    assert len(on_v2) > 1000
    assert {case.partition("[")[0] for case in on_v2} == {case.partition("[")[0] for case in on_v2 & selected}
