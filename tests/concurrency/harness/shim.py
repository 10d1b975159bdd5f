"""A shared library, `shim.c`, that lets file operations of a process fail. Needs Linux and a C compiler."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum, IntFlag
from pathlib import Path
from typing import Any

from tests.concurrency.harness.shared_memory import shared_numbers

__all__ = ["Calls", "Files", "Mode", "Shim", "preloaded"]

SOURCE = Path(__file__).with_name("shim.c")
FIELDS = 7


class Calls(IntFlag):
    """The operations that fail."""

    READS, WRITES, SYNCS = 1, 2, 4


class Files(IntFlag):
    """The files on which they fail: the database, its WAL, or the -shm file."""

    MAIN, LOG, INDEX = 1, 2, 4


class Mode(IntEnum):
    """What happens: one or all operations fail, or the process is killed before or in the middle of a write."""

    FAIL_ONCE, FAIL_ON, DIE, DIE_HALF_WAY = 1, 2, 3, 4


class Shim:
    """Controls the library in all processes that have loaded it."""

    def __init__(self, path: Path) -> None:
        self._control: Any = shared_numbers(path, bytes(8 * FIELDS), "q")

    def fail(self, pid: int, mode: Mode, calls: Calls, files: Files, *, number: int = 0, after: int = 1) -> None:
        """Let operations of a process fail with the errno `number`, after the given number of operations."""
        self.stop()
        for field, value in enumerate((mode, number, calls, files, after), 1):
            self._control[field] = value
        self._control[0] = pid

    def stop(self) -> None:
        """Stop all failures."""
        self._control[0] = 0

    @property
    def happened(self) -> int:
        """The number of failures."""
        return int(self._control[6])


@contextmanager
def preloaded(directory: Path) -> Iterator[Shim | None]:
    """Load the library in all programs that are started in this block. Returns None if that is not possible."""
    compiler = shutil.which("cc")
    if compiler is None or sys.platform != "linux":
        yield None
        return
    library, control = directory / "shim.so", directory / "shim"
    build = [compiler, "-shared", "-fPIC", "-O1", "-w", "-o", str(library), str(SOURCE), "-ldl"]
    subprocess.run(build, check=True, timeout=60)
    shim = Shim(control)
    os.environ |= {"LD_PRELOAD": str(library), "QSTORE_SHIM": str(control)}
    try:
        yield shim
    finally:
        del os.environ["LD_PRELOAD"], os.environ["QSTORE_SHIM"]
