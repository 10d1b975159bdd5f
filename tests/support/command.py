"""Run the `qstore` command in its own process."""

import json
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

from tests.support.programs import run

__all__ = ["lines", "qstore", "refused"]


def qstore(*arguments: object, cwd: Path, given: str = "", **environment: str) -> CompletedProcess[str]:
    """Run the command and wait until it ends."""
    return run("-m", "qstore", *arguments, cwd=cwd, given=given, environment={"COLUMNS": "160", **environment})


def lines(*arguments: object, cwd: Path, code: int = 0, given: str = "") -> list[Any]:
    """Return the JSON objects that the command prints with --json, one for each line."""
    done = qstore(*arguments, "--json", cwd=cwd, given=given)
    assert (done.returncode, done.stderr) == (code, ""), done
    return [json.loads(line) for line in done.stdout.splitlines()]


def refused(*arguments: object, cwd: Path, code: int = 2) -> str:
    """Return the error line of a command that failed."""
    done = qstore(*arguments, cwd=cwd)
    assert done.returncode == code, done
    assert done.stdout == ""
    [line] = done.stderr.splitlines()
    assert "Traceback" not in line
    assert line.startswith("qstore ")
    return line
