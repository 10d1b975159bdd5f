"""Runs the `alembic` command in a process, with the repository's alembic.ini."""

import subprocess
from pathlib import Path

from tests.support.programs import run

__all__ = ["ROOT", "alembic", "refusal"]

ROOT = Path(__file__).parents[2]


def alembic(*arguments: str, cwd: Path, ini: Path = ROOT / "alembic.ini") -> subprocess.CompletedProcess[str]:
    """Run `alembic -c alembic.ini …` in a working directory."""
    return run("-m", "alembic", "-c", ini, *arguments, cwd=cwd)


def refusal(done: subprocess.CompletedProcess[str]) -> str:
    """Return the error message, which is a single line."""
    assert done.returncode != 0, done.stdout
    assert "Traceback" not in done.stderr
    lines = (done.stdout + done.stderr).strip().splitlines()
    assert len(lines) == 1, lines
    assert lines[0].startswith("FAILED: ")
    return lines[0]
