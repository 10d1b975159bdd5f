"""Creates the file of an export, so that it appears when it is complete and replaces no other file."""

from __future__ import annotations

import gzip
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from shutil import copymode
from typing import IO, cast
from uuid import uuid4

from qstore.backends.targets import read_file_name
from qstore.errors import InvalidInput
from qstore.transfer.reading import File, binary_stream, open_text

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]  # a module has no other type


@contextmanager
def open_output(file: File, *, overwrite: bool) -> Iterator[IO[bytes]]:
    """Yield the stream for an export. A file whose name ends with `.gz` is compressed."""
    if not isinstance(file, (str, os.PathLike)):
        yield binary_stream(file, "write")
        file.flush()
        return
    path = read_file_name(file)
    with _new_file(os.path.realpath(path), overwrite=overwrite) as new:
        if path.endswith(".gz"):
            with gzip.GzipFile("", "wb", compresslevel=6, fileobj=new) as compressed:
                yield cast(IO[bytes], compressed)
        else:
            yield new


@contextmanager
def _new_file(path: str, *, overwrite: bool) -> Iterator[IO[bytes]]:
    """Create a file that gets its name when the block has ended without an error.

    If the process is killed in the block, the unfinished file `<name>.<8 characters>.partial` remains.
    """
    _check_name(path, overwrite=overwrite)
    partial = f"{path}.{uuid4().hex[:8]}.partial"
    try:
        with _create(partial, path) as new:
            if os.path.exists(path):
                copymode(path, partial)
            yield new
            new.flush()
            _sync(new.fileno())
        _rename(partial, path, overwrite=overwrite)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(partial)
    _sync_directory(os.path.dirname(path))


def _rename(partial: str, path: str, *, overwrite: bool) -> None:
    """Give the finished file its name. It can keep the old one too."""
    if not overwrite:
        with suppress(OSError):  # the name is taken by now, or the file system has no hard links
            os.link(partial, path)  # unlike os.replace, this never replaces a file
            return
    _check_name(path, overwrite=overwrite)
    os.replace(partial, path)


def _sync_directory(path: str) -> None:
    """Write the names in a directory to the drive. Otherwise, a power failure can undo a rename."""
    with suppress(OSError):  # Windows cannot open a directory, and some file systems cannot sync one
        descriptor = os.open(path, os.O_RDONLY)
        try:
            _sync(descriptor)
        finally:
            os.close(descriptor)


def _create(partial: str, path: str) -> IO[bytes]:
    """Create the unfinished file. An error names `path`, which the user knows."""
    try:
        return open(partial, "xb")
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None


def _sync(descriptor: int) -> None:
    """Write a file to the drive. On macOS, a plain fsync leaves the data in the drive's cache."""
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        with suppress(OSError):  # network drives do not support it
            fcntl.fcntl(descriptor, full_sync)
            return
    os.fsync(descriptor)


def _check_name(path: str, *, overwrite: bool) -> None:
    """Raise InvalidInput if there is a file that may not be replaced."""
    if not os.path.lexists(path):
        return
    if not overwrite:
        raise InvalidInput("file", f"{path} exists. To replace an earlier export, pass overwrite=True")
    if os.path.isfile(path):
        with suppress(InvalidInput), open_text(path) as file, closing(file.lines()) as lines:
            if next(lines, (0, ""))[1].startswith('{"qstore_export"'):
                return
    raise InvalidInput("file", f"expected a new file or an earlier export, found another file at {path}")
