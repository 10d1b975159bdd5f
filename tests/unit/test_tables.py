"""The tables in `tests/cases.md` and `docs/guarantees.md` name tests that exist."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


TESTS = Path(__file__).parent.parent
CASES = (TESTS / "cases.md").read_text(encoding="utf-8")
GUARANTEES = (TESTS.parent / "docs" / "guarantees.md").read_text(encoding="utf-8")


@cache
def _defined(file: str) -> frozenset[str]:
    """Return the names of the tests in a file."""
    tree = ast.parse((TESTS / file).read_text(encoding="utf-8"))
    return frozenset(node.name for node in tree.body if isinstance(node, ast.FunctionDef))


def _named(line: str) -> list[tuple[str, str]]:
    """Return the files and tests that a row of the cases names."""
    parts = re.findall(r"`(?:tests/)?([\w/]+/test_\w+\.py)`: ((?:`test_\w+`(?:, )?)+)", line)
    return [(file, test) for file, tests in parts for test in re.findall(r"`(\w+)`", tests)]


def test_every_case_from_practice_has_tests() -> None:
    rows = {case: _named(row) for row in CASES.splitlines() for case in re.findall(r"^\| (H\d\d|D\d) \|", row)}
    cases = {*(f"H{number:02}" for number in range(1, 41)), *(f"D{number}" for number in range(1, 7))}
    assert rows.keys() == cases
    for case, tests in rows.items():
        assert tests, case
        assert [test for file, test in tests if test not in _defined(file)] == [], case


def test_every_guarantee_has_tests() -> None:
    [table] = re.findall(r"^\| guarantee \|.*\n\|.*\n((?:\|.*\n)+)", GUARANTEES, re.MULTILINE)
    rows = table.splitlines()
    assert len(rows) >= 7
    for row in rows:
        files = re.findall(r"`([\w/]+\.py)`<!--([\w,]+)-->", row)  # the page shows the file, and hides its tests
        assert files, row
        assert [test for file, tests in files for test in tests.split(",") if test not in _defined(file)] == [], row
