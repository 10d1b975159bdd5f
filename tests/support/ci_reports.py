"""Checks that each test function has passed in one of CI's reports: `python -m tests.support.ci_reports DIRECTORY`."""

import ast
import sys
from collections.abc import Iterator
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


def passed(reports: Path) -> Iterator[str]:
    for report in reports.glob("*.xml"):
        for case in ET.parse(report).iter("testcase"):
            if not any(child.tag in ("skipped", "failure", "error") for child in case):
                function = case.get("name", "").partition("[")[0]
                yield f"{case.get('classname')}::{function}"


def check(tests: Path, reports: Path) -> int:
    """Print the functions without a passed case, and return the exit code."""
    functions = set(defined(tests))
    missing = functions.difference(passed(reports))
    for function in sorted(missing):
        print(f"No case has passed: {function}")
    print(f"{len(functions) - len(missing):,} of {len(functions):,} test functions have passed")
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(check(TESTS, Path(sys.argv[1])))
