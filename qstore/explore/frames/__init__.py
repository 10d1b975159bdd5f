"""Convert rows to data frames of pandas or polars, or to dicts."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Literal, Protocol

from qstore.common.clock import EPOCH
from qstore.common.validation import check_int
from qstore.errors import BackendUnsupported, InvalidInput, short_repr
from qstore.explore.frames.fields import expanded
from qstore.explore.rows.columns import Column, Rows, to_dicts, transposed
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.row_types import VERSION, Payload, columns_of, name_column
from qstore.explore.rows.statements import PAGE, first_rows, pages_of

Library = Literal["pandas", "polars"]

LIBRARIES = ("pandas", "polars")
"""The supported libraries. By default, the first one that is installed is used."""


class Writer(Protocol):
    """The functions that each of the modules `with_pandas` and `with_polars` has."""

    def frame(self, columns: Sequence[Column], values: Sequence[Sequence[Any]]) -> Any:
        """Create a data frame."""
        ...

    def joined(self, frames: Sequence[Any]) -> Any:
        """Concatenate data frames with the same columns."""
        ...


def frame(
    kind: str, readers: Sequence[Reader], *, library: Library | None, payload: Payload | None, prefix: str, most: int
) -> Any:
    """Return the first `most` rows in one data frame."""
    writer = _writer(library)
    readers = _with_versions(readers)
    columns = _columns(kind, readers, payload)
    pages = _pages(kind, readers, payload, prefix, PAGE, most)
    if payload == "json":
        rows = [row for page in pages for row in page]
        return writer.frame(*expanded(columns, rows))
    return writer.joined([writer.frame(columns, transposed(columns, rows)) for rows in pages])


def frames(
    kind: str,
    readers: Sequence[Reader],
    *,
    library: Library | None,
    payload: Payload | None,
    chunk: int,
    prefix: str,
    most: int,
) -> Iterator[Any]:
    """Yield the first `most` rows in data frames of at most `chunk` rows. Without rows, yield one empty data frame."""
    writer = _writer(library)
    readers = _with_versions(readers)
    columns = _columns(kind, readers, payload)
    for rows in _pages(kind, readers, payload, prefix, min(chunk, sys.maxsize), most):
        parts = expanded(columns, rows) if payload == "json" else (columns, transposed(columns, rows))
        yield writer.frame(*parts)


def records(kind: str, readers: Sequence[Reader], most: int, prefix: str, after: int | None) -> list[dict[str, Any]]:
    """Return the first rows of each store, or those after a key, as dicts with UTC datetimes and payloads as text."""
    most = min(most, sys.maxsize)
    readers = _with_versions(readers)
    pages = (_named(first_rows(kind, reader, most, prefix, after), reader, readers) for reader in readers)
    return to_dicts(_columns(kind, readers, "text"), [row for page in pages for row in page])


def of_records(columns: Sequence[Column], found: Sequence[dict[str, Any]], library: Library | None) -> Any:
    """Return dicts as a data frame."""
    values = [[record[column.name] for record in found] for column in columns]
    for index, column in enumerate(columns):
        if column.kind == "instant":
            values[index] = [time and (time - EPOCH) // timedelta.resolution for time in values[index]]
    return _writer(library).frame(columns, values)


def _with_versions(readers: Sequence[Reader]) -> Sequence[Reader]:
    """Give the rows of all readers the column `version` if one of their localkvs has versions."""
    has_versions = any(reader.has_versions() for reader in readers)
    return [replace(reader, shows_versions=has_versions) for reader in readers]


def _columns(kind: str, readers: Sequence[Reader], payload: Payload | None) -> list[Column]:
    name = name_column([reader.location for reader in readers])
    version = [VERSION] if readers[0].shows_versions else []
    return [*([Column(name, "word")] if name else []), *columns_of(kind, payload), *version]


def _named(rows: Rows, reader: Reader, readers: Sequence[Reader]) -> Rows:
    """Prepend the name of the reader's store to each row, if the data frame has a column for that name."""
    has_column = name_column([store_reader.location for store_reader in readers])
    return [(reader.location.name, *row) for row in rows] if has_column else rows


def _pages(
    kind: str, readers: Sequence[Reader], payload: Payload | None, prefix: str, size: int, most: int
) -> Iterator[Rows]:
    """Yield the pages of one store after the other, up to `most` rows. If there are no rows, yield one empty page."""
    if most == 0:
        yield []
        return
    left = most
    for reader in readers:
        for rows in filter(None, pages_of(kind, reader, payload, prefix, min(size, left))):
            yield _named(rows[:left], reader, readers)
            left -= len(rows)
            if left <= 0:
                return
    if left == most:
        yield []


def check(payload: Payload | None, chunk: int | None, *, of_bytes: bool = False) -> None:
    """Raise InvalidInput if `payload` or `chunk` has a wrong value."""
    known = ("bytes", "text", "json") if of_bytes else ("text", "json")
    if payload is not None and payload not in known:
        raise InvalidInput("payload", f"expected None, {' or '.join(map(repr, known))}, found {short_repr(payload)}")
    if chunk is not None:
        chunk = check_int("chunk", chunk, at_least=1)


def _writer(library: Library | None) -> Writer:
    if library not in (None, *LIBRARIES):
        raise InvalidInput("library", f"expected {' or '.join(map(repr, LIBRARIES))}, found {short_repr(library)}")
    for name in LIBRARIES if library is None else (library,):
        if find_spec(name) is not None:
            writer: Writer = import_module(f"qstore.explore.frames.with_{name}")
            return writer
    raise BackendUnsupported(
        f"expected the package {library or ' or '.join(LIBRARIES)}, found none: pip install 'qstore[notebook]'"
    )
