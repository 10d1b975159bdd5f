"""Run the `qstore` command in the process of the test."""

import shlex
from inspect import signature
from typing import Any

from typer.testing import CliRunner

from qstore.cli import app

# Before click 8.2, a runner mixes stderr into stdout by default.
SEPARATE_STDERR: Any = {"mix_stderr": False} if "mix_stderr" in signature(CliRunner).parameters else {}


def run(*arguments: object, code: int = 0) -> str:
    """Run `qstore` in this process, and return its output."""
    done = CliRunner().invoke(app, [str(each) for each in arguments], env={"COLUMNS": "200"})
    assert done.exit_code == code, (done.output, done.exception)
    return done.output


def run_last_line(output: str) -> str:
    """Run the command that is the last line of an output."""
    program, *arguments = shlex.split(output.splitlines()[-1])
    assert program == "qstore"
    return run(*arguments)
