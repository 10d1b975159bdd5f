"""pyright, ty and pyrefly accept the code of this folder and of the manual, and refuse the wrong calls here."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.manual import ROOT, WITH_PYTHON, python_files_of

pytestmark = pytest.mark.slow

ARGUMENTS = {
    "pyright": ["--pythonpath", sys.executable, "--level", "error"],
    "ty": ["check", "--python", sys.executable, "--output-format", "concise"],
    "pyrefly": ["check", "--python-interpreter-path", sys.executable, "--output-format", "min-text"],
}
ERROR = {
    "pyright": r"^ +(.+?\.py):(\d+):\d+ - error: (.*)",
    "ty": r"^(.+?\.py):(\d+):\d+: error(.*)",
    "pyrefly": r"^ERROR (.+?\.py):(\d+):\S+ (.*)",
}
UNRELATED = {
    "pyright": [],
    "ty": [
        # If an overloaded function is passed with its arguments, ty unites the results of all its overloads.
        ("docs_workflows", "found `list[Sent] | Coroutine[Any, Any, list[Sent]]`"),
        # ty does not follow the decorator of Altair's `mark_` methods.
        ("docs_analysis", "Object of type `R@__call__` has no attribute `encode`"),
    ],
    "pyrefly": [
        # SQLAlchemy's type for the keys of a row is wider than `str`.
        ("docs_tables", "(Insert, list[dict[_KeyType, Any]])"),
    ],
}
"""The errors that have nothing to do with qstore's types: the folder of a page, and a part of the message."""

WRONG = "# must be refused"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a folder with all the code, so that each checker runs only once."""
    # No checker can follow an editable installation.
    for folder in ("qstore", "tests/support"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "pyrefly.toml").write_text('search-path = ["."]')
    files = {}
    for file in Path(__file__).parent.glob("*.py"):
        if file.name not in ("test_checkers.py", "only_mypy.py"):
            files[file.relative_to(ROOT)] = file.read_text(encoding="utf-8").replace("# type: ignore", WRONG)
    for page in WITH_PYTHON:
        files |= as_package(page)
    for file, code in files.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(code, encoding="utf-8")
    return tmp_path


def as_package(page: Path) -> dict[Path, str]:
    """Return the files of a page as a package of their own, because several pages have modules of the same name."""
    package = "_".join(page.relative_to(ROOT).with_suffix("").parts).replace("-", "_")
    files = python_files_of(page)
    modules = "|".join(Path(name).with_suffix("").parts[0] for name in files)

    def with_full_imports(code: str) -> str:
        code = re.sub(rf"(?m)^( *)from ({modules})\b", rf"\1from manual.{package}.\2", code)
        return re.sub(rf"(?m)^( *)import ({modules})\b", rf"\1from manual.{package} import \2", code)

    return {Path("manual", package, name): with_full_imports(code) for name, code in files.items()}


def errors_of(checker: str, project: Path) -> list[tuple[Path, int, str]]:
    """Return the file, the line number and the message of each error."""
    command = [sys.executable, "-m", checker, *ARGUMENTS[checker], "tests/typing", "manual"]
    environment = {**os.environ, "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # otherwise it asks PyPI for a newer version
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, encoding="utf-8", check=False)
    errors = re.findall(ERROR[checker], done.stdout, re.MULTILINE)
    assert errors, done.stdout + done.stderr
    return [(project / file, int(number), message) for file, number, message in errors]


def lines_of(file: Path) -> dict[int, str]:
    return dict(enumerate(file.read_text(encoding="utf-8").splitlines(), 1))


@pytest.mark.parametrize("checker", ARGUMENTS)
def test_a_checker_refuses_exactly_the_wrong_lines(checker: str, project: Path) -> None:
    pytest.importorskip(checker, reason="the extra dev contains the type checkers")
    errors = errors_of(checker, project)
    mistakes = []
    for file, number, message in errors:
        line = lines_of(file)[number]
        is_unrelated = any(folder in file.parts and part in message for folder, part in UNRELATED[checker])
        if WRONG not in line and not is_unrelated:
            mistakes.append(f"{file.relative_to(project)}:{number}: refuses `{line.strip()}`: {message}")
    refused = {(file, number) for file, number, _ in errors}
    for file in project.glob("tests/typing/*.py"):
        for number, line in lines_of(file).items():
            exempt = line.partition("except in ")[2].split()
            must_refuse = WRONG in line and checker not in exempt
            if must_refuse and (file, number) not in refused:
                mistakes.append(f"{file.relative_to(project)}:{number}: accepts `{line.strip()}`")
    assert not mistakes, "\n".join(mistakes)
