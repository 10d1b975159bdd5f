"""Opens the files of exports and imports.

An import reads a file or pipe, however it was saved: with gzip, in UTF-16, with any line ends. The file of an export
appears when it is complete, and replaces no other file.
"""

from __future__ import annotations

import gzip
import io
import json
import os
import zlib
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from secrets import token_hex
from shutil import copymode
from tempfile import TemporaryFile
from typing import IO, Any, cast

from qstore.backends.targets import read_file_name
from qstore.errors import InvalidInput, InvalidType

File = str | os.PathLike[str] | IO[bytes]
"""The path of a file, or a binary stream."""

LONGEST_LINE = 2**31
"""The most characters in a line. A database stores at most 1 GB in a row, and escapes make the line longer."""

_PIECE = 2**16
_BLANK = " \t\n\ufeff\x1a"  # with the byte order mark, and the end-of-file mark of some Windows programs
_GZIP = b"\x1f\x8b"
_SIGNATURES = {
    _GZIP: "data that is compressed with gzip. Unpack it first",
    b"\x28\xb5\x2f\xfd": "data that is compressed with zstd. Unpack it first",
    b"\xfd7zXZ\x00": "data that is compressed with xz. Unpack it first",
    b"7z\xbc\xaf\x27\x1c": "a 7z archive. Unpack it first",
    b"PK\x03\x04": "a zip archive. Unpack it first",
    b"SQLite format 3\x00": "a SQLite database",
    **{b"BZh%d1AY&SY" % level: "data that is compressed with bzip2. Unpack it first" for level in range(1, 10)},
}

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]  # a module has no other type


def binary_format(start: bytes) -> str | None:
    """Describe data for an error message, if its first bytes show a well-known format that is not text."""
    if start[257:263] in (b"ustar\x00", b"ustar ") and b"\x00" in start[:100]:
        return "a tar archive. Unpack it first"
    return next((name for signature, name in _SIGNATURES.items() if start.startswith(signature)), None)


@dataclass(frozen=True, slots=True)
class TextFile:
    """A file of JSON lines that can be read several times, but not by two readers at once."""

    name: str
    stream: IO[bytes]

    def lines(self) -> Generator[tuple[int, str], None, None]:
        """Yield the number and the text of each line that is not empty. InvalidInput if the file is not text.

        Bytes that are not UTF-8 become lone surrogates. If a long line is the first one, or is clearly not JSON, only
        its beginning is yielded.
        """
        number = 0
        is_first = True
        try:
            with self._text() as text:
                while piece := text.readline(_PIECE):
                    number += 1
                    if len(piece) == _PIECE and not is_first:
                        piece = self._whole_line(piece, text, number)
                    if line := piece.strip(_BLANK):
                        is_first = False
                        yield number, line
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise InvalidInput("file", f"the gzip data of {self.name} is incomplete or damaged: {error}") from error
        except UnicodeError as error:
            raise InvalidInput(
                "file", f"expected a file that export has written, found damaged text in {self.name}: {error}"
            ) from error

    @contextmanager
    def _text(self) -> Iterator[IO[str]]:
        stream: Any = self.stream
        stream.seek(0)
        if _start_of(stream).startswith(_GZIP):
            stream = gzip.GzipFile(fileobj=stream, mode="rb")
        start = _start_of(stream)
        if found := binary_format(start):
            raise InvalidInput("file", f"expected a file that export has written at {self.name}, found {found}")
        encoding = json.detect_encoding(start)
        text = io.TextIOWrapper(stream, encoding, "surrogateescape" if encoding.startswith("utf-8") else "strict")
        try:
            yield text
        finally:
            if not text.closed:
                text.detach()  # otherwise it closes the stream

    def _whole_line(self, piece: str, text: IO[str], number: int) -> str:
        pieces = [piece]
        try:
            while piece and not piece.endswith("\n") and "\x00" not in piece and pieces[0].lstrip(_BLANK)[:1] in "{":
                if len(pieces) * _PIECE >= LONGEST_LINE:
                    raise InvalidInput("file", f"line {number:,} of {self.name} is damaged: it has more than 2 GiB")
                pieces.append(piece := text.readline(_PIECE))
            return "".join(pieces)
        except MemoryError:
            pieces.clear()
            raise InvalidInput("file", f"line {number:,} of {self.name} is too long for the free memory") from None


def _start_of(stream: IO[bytes]) -> bytes:
    start = stream.read(512)
    stream.seek(0)
    return start


@contextmanager
def open_text(file: File) -> Iterator[TextFile]:
    """Open a file. What is read from a pipe or stream is kept in a temporary file, so that it can be read again."""
    with ExitStack() as closing:
        stream: IO[bytes]
        if isinstance(file, (str, os.PathLike)):
            name = read_file_name(file)
            if is_database_in_use(name):
                raise InvalidInput("file", f"expected a file that export has written, found a SQLite database: {name}")
            stream = closing.enter_context(open(name, "rb"))
        else:
            name = str(getattr(file, "name", "the stream"))
            stream = binary_stream(file, "read")
        if stream is file or not stream.seekable():
            stream = io.BufferedReader(_Recorded(stream, closing.enter_context(TemporaryFile())), _PIECE)
        yield TextFile(name, stream)


class _Recorded(io.RawIOBase):
    """A seekable wrapper for a pipe. It keeps a copy of all that it has read in a file."""

    def __init__(self, source: IO[bytes], copy: IO[bytes]) -> None:
        self._source = source
        self._copy = copy
        self._has_ended = False

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._copy.seek(offset, whence)

    def readinto(self, buffer: Any) -> int:
        data = self._copy.read(len(buffer))
        if not (data or self._has_ended):  # a terminal would wait for more after its end
            data = self._source.read(len(buffer))
            self._copy.write(data)
            self._has_ended = not data
        buffer[: len(data)] = data
        return len(data)


def binary_stream(file: IO[bytes], method: str) -> IO[bytes]:
    """Return a stream unchanged. InvalidType if it is a text stream, or lacks the method."""
    if isinstance(file, io.TextIOBase) or not hasattr(file, method):
        raise InvalidType.of("file", file, "a path or a binary stream")
    return file


def is_database_in_use(path: str) -> bool:
    """Whether the file has a write-ahead log. A process that opens and closes such a file loses SQLite's locks."""
    return os.path.exists(f"{os.path.realpath(path)}-wal")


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
    partial = f"{path}.{token_hex(4)}.partial"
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
    """Give the finished file its final name. The name `partial` can remain as a hard link, which the caller deletes."""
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
