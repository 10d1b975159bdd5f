"""Exported files: JSON lines in UTF-8. The first line lists the stores, each of the others is a row."""

from __future__ import annotations

import json
import os
from base64 import b64decode, b64encode
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress
from shutil import copymode
from typing import IO, Annotated, Any, TypeVar
from uuid import uuid4

from pydantic import BaseModel, Field, PositiveInt, ValidationError

from qstore.errors import InvalidInput, short_repr
from qstore.stores import STORES
from qstore.transfer import first_layout
from qstore.transfer.rows import Line, Source, Summary, Track
from qstore.transfer.tables import tables_of

LAYOUT = 1
"""The number in the first line. Raise it when the lines that `write_file` writes change."""

_Store = Annotated[str, Field(pattern=f"^({'|'.join(STORES)})$")]
_L = TypeVar("_L", bound=Line | first_layout.Highest)


class _Numbered(BaseModel):
    """What the first line has in every layout."""

    qstore_export: PositiveInt = LAYOUT


class Header(_Numbered):
    """The first line of a file. The first layout has the same number, and a list of the stores."""

    stores: Annotated[dict[_Store, Summary] | list[_Store], Field(min_length=1)]


def write_file(file: IO[bytes], source: Source, track: Track) -> dict[str, int]:
    """Write the stores of a source. Returns the number of rows of each store."""
    with source() as (stores, lines):
        counts = {store: summary.rows for store, summary in stores.items()}
        file.write(Header(stores=stores).model_dump_json().encode() + b"\n")
        for line in track(lines, sum(counts.values())):
            text = json.dumps(line._asdict(), ensure_ascii=False, default=_encode)
            # Text that is not UTF-8 has lone surrogates here. They are written as JSON escapes.
            file.write(text.encode(errors="backslashreplace") + b"\n")
    return counts


@contextmanager
def read_file(path: str | os.PathLike[str]) -> Iterator[tuple[dict[str, Summary], Iterator[Line]]]:
    """Open an exported file as a source. InvalidInput, also while it is read, if it is damaged or incomplete."""
    if _is_database_in_use(path):
        raise InvalidInput("file", f"expected a file that export has written, found a SQLite database: {path}")
    with open(path, "rb") as file:
        stores = _header(file).stores
        yield _read_first_layout(file, stores) if isinstance(stores, list) else (stores, _counted(file, stores))


def _header(file: IO[bytes]) -> Header:
    text = file.readline()
    try:
        if (layout := _Numbered.model_validate_json(text).qstore_export) > LAYOUT:
            raise InvalidInput(
                "file",
                f"expected an export with the layout {LAYOUT}, found the layout {layout} in {file.name}. A newer"
                " version of qstore has written it: upgrade qstore",
            )
        return Header.model_validate_json(text)
    except ValidationError as error:
        reason = f"expected a file that export has written, found another one: {file.name}"
        raise InvalidInput("file", reason) from error


def _counted(file: IO[bytes], stores: dict[str, Summary]) -> Iterator[Line]:
    expected, found = 1 + sum(summary.rows for summary in stores.values()), 1
    for line in _lines(file, stores, lambda fields: Line(**fields)):
        found += 1
        yield line
    if found != expected:
        raise InvalidInput("file", f"expected {expected:,} lines in {file.name}, found {found:,}")


def _read_first_layout(file: IO[bytes], names: list[str]) -> tuple[dict[str, Summary], Iterator[Line]]:
    start = file.tell()
    stores, groups = first_layout.summarize(names, _lines(file, names, first_layout.parse))
    if missing := [name for name in names if name not in stores]:
        raise InvalidInput(
            "file", f"expected the messages of the {missing[0]} in {file.name}, found its end: export the stores again"
        )
    file.seek(start)
    return stores, first_layout.rows_of(_lines(file, names, first_layout.parse), groups)


def _lines(file: IO[bytes], stores: Container[str], parse: Callable[[dict[str, Any]], _L]) -> Iterator[_L]:
    columns = {(store, table.name): set(table.fields) for store in STORES for table in tables_of(store)}
    for number, text in enumerate(file, 2):
        try:
            line = parse(json.loads(text, object_hook=_decode))
            is_known = (line.store, line.table) in columns
            complete = line.store in stores and (
                not isinstance(line, Line) or not is_known or line.row.keys() == columns[line.store, line.table]
            )
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
            complete = False
        if not complete:
            raise InvalidInput("file", f"line {number:,} of {file.name} is incomplete or damaged")
        if not is_known:
            raise InvalidInput(
                "file",
                f"line {number:,} of {file.name} is incomplete or damaged, or a newer version of qstore has written"
                f" it: the {line.store} has no table {short_repr(line.table)}. Upgrade qstore, or export again",
            )
        yield line


def _encode(value: bytes) -> dict[str, str]:
    return {"base64": b64encode(value).decode()}


def _decode(value: dict[str, Any]) -> Any:
    return b64decode(value["base64"], validate=True) if value.keys() == {"base64"} else value


@contextmanager
def new_file(file: str | os.PathLike[str], *, overwrite: bool) -> Iterator[IO[bytes]]:
    """Create a file that gets its name when the block has ended without an error.

    If the process is killed in the block, the unfinished file `<name>.<8 characters>.partial` remains.
    """
    path = os.path.realpath(file)
    _check_name(path, overwrite=overwrite)
    partial = f"{path}.{uuid4().hex[:8]}.partial"
    try:
        with open(partial, "xb") as new:
            if os.path.exists(path):
                copymode(path, partial)
            yield new
            new.flush()
            os.fsync(new.fileno())
        if not overwrite:
            with suppress(OSError):  # the name is taken by now, or the file system has no hard links
                os.link(partial, path)  # unlike os.replace, this never replaces a file
                return
        _check_name(path, overwrite=overwrite)
        os.replace(partial, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(partial)


def _check_name(path: str, *, overwrite: bool) -> None:
    """Raise InvalidInput if there is a file that may not be replaced."""
    if not os.path.lexists(path):
        return
    if not overwrite:
        raise InvalidInput("file", f"{path} exists. To replace an earlier export, pass overwrite=True")
    if os.path.isfile(path) and not _is_database_in_use(path):
        with open(path, "rb") as file:
            if file.read(16) == b'{"qstore_export"':
                return
    raise InvalidInput("file", f"expected a new file or an earlier export, found another file at {path}")


def _is_database_in_use(path: str | os.PathLike[str]) -> bool:
    """Whether the file has a write-ahead log. A process that opens and closes such a file loses SQLite's locks."""
    return os.path.exists(f"{os.path.realpath(path)}-wal")
