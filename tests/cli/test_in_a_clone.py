"""The commands that a reader runs in a clone of the repository, and the files that they look for."""

import re
from pathlib import Path

import pytest

from tests.support.manual import DOCS, README, ROOT, blocks_of, text_of
from tests.support.programs import run


def commands_of(page: Path) -> list[str]:
    return [line for block in blocks_of(page) if block.language == "sh" for line in block.code.splitlines()]


def test_ci_runs_the_commands_that_install_a_clone() -> None:
    installing = [command for command in commands_of(README) if ".venv/bin/pip install" in command]
    assert [command.rpartition("/")[2] for command in installing] == ["qstore demo", "python -m pytest -n auto"]
    ci = [line.strip().removesuffix(" || failed=1") for line in text_of(ROOT / ".ci" / "run").splitlines()]
    assert [command for command in installing if command not in ci] == []


@pytest.mark.slow
def test_alembic_creates_stores_in_a_new_directory(tmp_path: Path) -> None:
    commands = [command for command in commands_of(DOCS / "contributing.md") if command.startswith(".venv/bin/alembic")]
    assert len(commands) == 3
    for command in commands:
        moved = command.replace("./data", str(tmp_path)).replace("sqlite:///data", f"sqlite:///{tmp_path}")
        assert moved != command
        done = run("-m", *moved.removeprefix(".venv/bin/").split(), cwd=ROOT)
        assert done.returncode == 0, done.stderr


def test_the_code_has_each_file_and_folder_that_the_pages_for_contributors_name() -> None:
    folders = "qstore", "tests", "migrations", "examples"
    files = [file for folder in folders for file in (ROOT / folder).rglob("*.*")]
    paths = "\n".join(f"/{file.relative_to(ROOT).as_posix()}" for file in files if "__pycache__" not in file.parts)
    pages = text_of(DOCS / "architecture.md") + text_of(DOCS / "contributing.md")
    named = re.findall(r"`(?!docs/)([\w/]+(?:\.py|\.html|/))`", pages)
    assert len(named) > 100
    assert [name for name in named if f"/{name}" not in paths] == []


@pytest.mark.parametrize("library", ["sqlalchemy", "alembic", "pydantic", "pandas"])
def test_ci_tests_the_oldest_supported_releases(library: str) -> None:
    [admitted] = re.findall(rf'"{library}>=([0-9.]+)', text_of(ROOT / "pyproject.toml"))
    [tried] = re.findall(rf"^{library}==([0-9.]+)$", text_of(ROOT / ".ci" / "oldest.txt"), re.MULTILINE)
    assert (tried + ".0").startswith(admitted)
