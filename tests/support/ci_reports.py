"""Checks CI's reports: `python -m tests.support.ci_reports DIRECTORY`.

Each test function must have a passed case, and the latest result of no case may be a failure. With `--guarantees`, only
the functions that `docs/guarantees.md` names need a passed case.

Each run of pytest writes a report `NAME.TIME.xml`. The name stands for its versions and servers, so only a later report
with the same name can make up for a failure.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Literal
from xml.etree import ElementTree as ET

TESTS = Path(__file__).parents[1]

type Result = Literal["passed", "skipped", "failed"]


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


def latest_results(reports: Path, name: str) -> dict[str, Result]:
    """Return the latest result of each `module::case` in the reports with a name.

    A module that could not be imported stands alone, until a later report has one of its cases.
    """
    results: dict[str, Result] = {}
    for report in sorted(reports.glob(f"{name}.*.xml")):
        of_report: dict[str, Result] = {}
        for case in ET.parse(report).iter("testcase"):
            module = case.get("classname", "")
            results.pop(module, None)
            key = f"{module}::{case.get('name')}".removeprefix("::")
            if of_report.get(key) != "failed":  # a case has a second entry for an error in its teardown
                of_report[key] = _result_of(case)
        results |= of_report
    return results


def _result_of(case: ET.Element) -> Result:
    tags = {child.tag for child in case}
    if tags & {"failure", "error"}:
        return "failed"
    return "skipped" if "skipped" in tags else "passed"


def _all_results(reports: Path) -> Iterator[tuple[str, str, Result]]:
    """Yield the name of a report, a case, and its latest result."""
    for name in sorted({report.name.rsplit(".", 2)[0] for report in reports.glob("*.*.xml")}):
        for case, result in latest_results(reports, name).items():
            yield name, case, result


def passed(reports: Path) -> set[str]:
    """Return the functions with a case whose latest result is a success."""
    return {case.partition("[")[0] for _, case, result in _all_results(reports) if result == "passed"}


def check(expected: Iterable[str], reports: Path) -> int:
    """Print the failed cases and the functions without a passed case, and return the exit code."""
    failures = [f"{case} in {name}" for name, case, result in _all_results(reports) if result == "failed"]
    for failure in failures:
        print(f"The latest result is a failure: {failure}")
    functions = set(expected)
    missing = functions - passed(reports)
    for function in sorted(missing):
        print(f"No case has passed: {function}")
    print(f"{len(functions) - len(missing):,} of {len(functions):,} test functions have passed")
    return 1 if failures or missing else 0


if __name__ == "__main__":
    expected = of_guarantees() if sys.argv[2:] == ["--guarantees"] else defined(TESTS)
    sys.exit(check(expected, Path(sys.argv[1])))
