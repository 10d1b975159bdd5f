"""Numbers in memory that several processes share."""

import os
from contextlib import suppress
from mmap import mmap
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

__all__ = ["shared_numbers"]


def shared_numbers(path: Path, start: bytes, kind: str) -> Any:
    """Map a file, and return its content as numbers of a `memoryview` format. The first process creates the file."""
    if not path.exists():
        with NamedTemporaryFile(dir=path.parent) as new, suppress(FileExistsError):
            new.write(start)
            new.flush()
            os.link(new.name, path)
    with path.open("r+b") as file:
        numbers: Any = memoryview(mmap(file.fileno(), len(start)))
    return numbers.cast(kind)
