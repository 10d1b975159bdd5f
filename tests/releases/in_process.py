"""For the processes that run with one version of qstore."""

import io
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import typer.main

import qstore


def imported_site() -> Path:
    """Return the directory that contains the imported qstore. It must be the first one on PYTHONPATH."""
    site = Path(qstore.__file__).parents[1]
    assert site == Path(os.environ["PYTHONPATH"].split(os.pathsep)[0]), f"another qstore was imported: {site}"
    return site


@cache
def _main_function() -> Any:
    typer.main.get_command = cache(typer.main.get_command)  # otherwise, each call builds all commands again
    [script] = entry_points(group="console_scripts", name="qstore")
    return script.load()


def command_line(arguments: list[str]) -> tuple[int, str, str]:
    """Run the command `qstore` in this process. Returns its exit code, output and errors."""
    output, errors, code = io.TextIOWrapper(io.BytesIO(), encoding="utf-8"), io.StringIO(), 0
    sys.argv = ["qstore", *arguments]
    with redirect_stdout(output), redirect_stderr(errors):
        try:
            _main_function()()
        except SystemExit as ended:
            code = int(ended.code or 0)
    output.seek(0)
    return code, output.read(), errors.getvalue()


def succeed(*arguments: str, exits: tuple[int, ...] = (0,)) -> str:
    """Run the command `qstore`, check its exit code, and return its output."""
    code, output, errors = command_line([*arguments])
    assert code in exits, f"qstore {arguments[0]} exits with {code}: {errors or output}"
    return output


@contextmanager
def new_directory() -> Iterator[None]:
    with chdir(tempfile.mkdtemp(dir=os.getcwd())):
        yield


def error_of(function: Callable[[], object]) -> str | None:
    try:
        with redirect_stdout(io.StringIO()):
            function()
    except Exception as error:  # noqa: BLE001  the test reports it, after the other calls have run
        return f"{type(error).__name__}: {' '.join(str(error).split())}".replace(os.getcwd(), "…")
    return None
