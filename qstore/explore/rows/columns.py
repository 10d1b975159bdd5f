"""Convert rows to columns and to dicts."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from math import inf
from types import NoneType
from typing import Any, Literal

from qstore.backends.database.dialect import Dialect
from qstore.common.clock import EPOCH

Rows = Sequence[Sequence[Any]]

Kind = Literal[
    "integer", "text", "word", "bytes", "payload", "number", "truth", "value", "instant", "duration", "texts", "handled"
]
"""The type of a column. word: one of a few texts; truth: a boolean; value: any JSON value; instant: a time in UTC.
texts: a list of texts; handled: a list of the messages that a worker has. Instants and durations are microseconds."""


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a data frame, and the SQL expression that computes it (by default, the column of that name)."""

    name: str
    kind: Kind
    sql: str | Callable[[Dialect], str] = ""

    def alias(self, sql: Dialect) -> str:
        """Return the name in SQL, where `key` can be a reserved word."""
        return sql.key_column if self.name == "key" else self.name

    def expression(self, sql: Dialect) -> str:
        """Return the SQL that computes the column."""
        return self.sql(sql) if callable(self.sql) else self.sql or self.alias(sql)


def transposed(columns: Sequence[Column], rows: Rows) -> list[Sequence[Any]]:
    """Return the values of each column for a data frame. Texts and payloads are decoded.

    SQLite lets other programs store anything in an integer column. Such a value becomes None.
    """
    values = _decoded(columns, rows)
    for index, column in enumerate(columns):
        if column.kind == "integer" and not set(map(type, values[index])) <= {int, NoneType}:
            values[index] = [value if type(value) is int else None for value in values[index]]
    return values


def to_dicts(columns: Sequence[Column], rows: Rows) -> list[dict[str, Any]]:
    """Return the rows as dicts with UTC datetimes, timedeltas, and payloads as text."""
    return [
        {column.name: _plain(column.kind, value) for column, value in zip(columns, row, strict=True)}
        for row in zip(*_decoded(columns, rows), strict=True)
    ]


def as_text(stored: Any) -> Any:
    """Decode bytes. Other values are returned unchanged."""
    return str(stored, "utf-8", "replace") if isinstance(stored, (bytes, memoryview)) else stored


def _decoded(columns: Sequence[Column], rows: Rows) -> list[Sequence[Any]]:
    values: list[Sequence[Any]] = list(zip(*rows, strict=True)) if rows else [() for _ in columns]
    for index, column in enumerate(columns):
        if column.kind in ("text", "payload"):
            values[index] = list(map(as_text, values[index]))
    return values


def _plain(kind: Kind, value: Any) -> Any:
    if value is None or kind not in ("instant", "duration"):
        return value
    span = timedelta(microseconds=int(value))
    return EPOCH + span if kind == "instant" else span


def to_seconds(stored: object, per_second: int = 1) -> float:
    """Convert a stored time. SQLite sorts text after all numbers, so a text is a time that never comes."""
    return stored / per_second if isinstance(stored, (int, float)) else inf
