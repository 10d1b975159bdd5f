"""Run Python programs in tests, such as `python -m qstore stats data`.

Each program is forked from a process that has already imported the libraries, which saves most of a second of
processor time. Tests of imports, or of how a program exits, start a new Python instead, and so do all
tests on Windows, which cannot fork.
"""

import os
import runpy
import subprocess
import sys
import traceback
import warnings
from collections.abc import Mapping
from pathlib import Path
from subprocess import CompletedProcess, TimeoutExpired
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Any, Literal

from tests.support.processes import CONTEXT
from tests.support.systems import IS_WINDOWS

__all__ = ["run"]


def run(
    *arguments: object,
    cwd: Path | None = None,
    given: str = "",
    environment: Mapping[str, str] | None = None,
    timeout: float = 100,
    warnings_as: Literal["error", "default"] = "error",
) -> CompletedProcess[str]:
    """Run `python -W error ARGUMENTS`.

    The arguments begin with `-m MODULE` or `-c CODE`. `given` is the standard input. `warnings_as`: what Python does
    with warnings. Other libraries can cause some.
    """
    command = [str(argument) for argument in arguments]
    variables = {**os.environ, **(environment or {})}
    if IS_WINDOWS:
        return subprocess.run(
            [sys.executable, "-W", warnings_as, *command],
            cwd=cwd,
            env=variables,
            input=given,
            capture_output=True,
            encoding="utf-8",
            timeout=timeout,
            check=False,
        )
    with TemporaryDirectory() as directory:
        files = [Path(directory, name) for name in ("stdin", "stdout", "stderr")]
        files[0].write_text(given)
        call = command, os.fspath(cwd or Path.cwd()), variables, files, warnings_as
        process = CONTEXT.Process(target=_run, args=call)
        process.start()
        process.join(timeout)
        if process.is_alive():
            process.kill()
            process.join()
            raise TimeoutExpired(command, timeout, *(file.read_bytes() for file in files[1:]))
        code = process.exitcode
        process.close()
        return CompletedProcess(command, code or 0, *(file.read_text() for file in files[1:]))


def _run(command: list[str], cwd: str, environment: Mapping[str, str], files: list[Path], warnings_as: Any) -> None:
    for number, file in enumerate(files):
        opened = os.open(file, os.O_RDONLY if number == 0 else os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(opened, number)
        os.close(opened)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115  open until the program ends
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    sys.path.insert(0, "")
    warnings.simplefilter(warnings_as)
    option, program, *sys.argv[1:] = command
    try:
        if option == "-m":
            runpy.run_module(program, run_name="__main__", alter_sys=True)
        else:
            sys.argv[0] = option
            main = sys.modules["__main__"] = ModuleType("__main__")
            exec(compile(program, "<string>", "exec"), vars(main))
    except Exception:  # noqa: BLE001  as Python itself does
        traceback.print_exc()
        sys.exit(1)
