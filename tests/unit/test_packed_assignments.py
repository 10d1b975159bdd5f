"""The source has one assignment in each statement. `docs/contributing.md` describes the exemption."""

import ast
from itertools import takewhile
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]

EXEMPTION = "# One statement:"


def is_packed(node):
    """Whether an assignment is `a, b = x, y`, and no swap."""
    target = node.targets[0]
    if not (isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple)):
        return False
    return not reads_earlier_target(target, node.value)


def reads_earlier_target(target, value):
    """Whether a value needs the old content of an earlier target, as in a swap."""
    targets = [ast.unparse(part) for part in target.elts]
    for index, later in enumerate(value.elts):
        if any(ast.unparse(part) in targets[:index] for part in ast.walk(later)):
            return True
    return False


def is_exempt(lines, number):
    """Whether the comment directly above a line gives a reason."""
    above = (line.strip() for line in reversed(lines[: number - 1]))
    comment = takewhile(lambda line: line.startswith("#"), above)
    return any(line.startswith(f"{EXEMPTION} ") for line in comment)


def packed_lines(source):
    lines = source.splitlines()
    assignments = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Assign)]
    numbers = [node.lineno for node in assignments if is_packed(node)]
    return [number for number in numbers if not is_exempt(lines, number)]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("a, b = 1, 2", [1]),
        ("def f(self):\n    self.a, b = x(), y", [2]),
        ("# a comment\na, b = 1, 2", [2]),
        ("# One statement:\na, b = 1, 2", [2]),
        ("# One statement: a reason\nc = 1\na, b = 1, 2", [3]),
        ("# One statement: another thread\n# reads both.\na, b = 1, 2", []),
        ("a, b = b, a", []),
        ("a, b = b, a + b", []),
        ("a, b = pair", []),
    ],
)
def test_the_check_finds_packed_assignments_without_a_reason(source, expected):
    assert packed_lines(source) == expected


def test_the_source_has_no_packed_assignment_without_a_reason():
    paths = [path for folder in ("qstore", "migrations", "examples") for path in (ROOT / folder).rglob("*.py")]
    found = [f"{path.relative_to(ROOT)}:{number}" for path in paths for number in packed_lines(path.read_text("utf-8"))]
    assert paths
    assert not found, f"Split these assignments, or give a reason above them with {EXEMPTION!r}:\n" + "\n".join(found)
