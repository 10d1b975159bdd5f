"""Checks that each test function has passed in one of CI's reports: `python -m tests.support.ci_reports DIRECTORY`.

With `--guarantees`, it checks only the functions that `docs/guarantees.md` names.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from xml.etree import ElementTree as ET

TESTS = Path(__file__).parents[1]


def defined(tests: Path) -> Iterator[str]:
    """Yield the test functions. The example applications have suites of their own, which are no packages."""
    for file in tests.rglob("test_*.py"):
        if not file.with_name("__init__.py").exists():
            continue
        module = ".".join(file.relative_to(tests.parent).with_suffix("").parts)
        for node in ast.parse(file.read_bytes()).body:
            if isinstance(node, ast.FunctionDef) and node.name.startswith("test_"):
                yield f"{module}::{node.name}"


def of_guarantees() -> Iterator[str]:
    page = (TESTS.parent / "docs" / "guarantees.md").read_text(encoding="utf-8")
    for file, names in re.findall(r"`([\w/]+)\.py`<!--([\w,]+)-->", page):
        for name in names.split(","):
            yield f"tests.{file.replace('/', '.')}::{name}"


def passed(reports: Path) -> Iterator[str]:
    for report in reports.glob("*.xml"):
        for case in ET.parse(report).iter("testcase"):
            if not any(child.tag in ("skipped", "failure", "error") for child in case):
                function = case.get("name", "").partition("[")[0]
                yield f"{case.get('classname')}::{function}"


def check(expected: Iterable[str], reports: Path) -> int:
    """Print the functions without a passed case, and return the exit code."""
    functions = set(expected)
    missing = functions.difference(passed(reports))
    for function in sorted(missing):
        print(f"No case has passed: {function}")
    print(f"{len(functions) - len(missing):,} of {len(functions):,} test functions have passed")
    return 1 if missing else 0


if __name__ == "__main__":
    expected = of_guarantees() if sys.argv[2:] == ["--guarantees"] else defined(TESTS)
    sys.exit(check(expected, Path(sys.argv[1])))
