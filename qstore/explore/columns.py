"""Convert rows to columns, and the fields of JSON payloads to additional columns."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Literal

Rows = Sequence[Sequence[Any]]

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")

Kind = Literal["integer", "text", "word", "bytes", "payload", "number", "truth", "value", "instant", "duration"]
"""The type of a column. word: one of a few texts; truth: a boolean; value: any JSON value; instant: a time in UTC.
Values of instants and durations are microseconds."""


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a data frame, and the SQL expression that computes it (by default, the column of that name)."""

    name: str
    kind: Kind
    sql: str = ""


def transposed(columns: Sequence[Column], rows: Rows) -> list[Sequence[Any]]:
    """Return the values of each column. Texts and payloads are decoded."""
    values: list[Sequence[Any]] = list(zip(*rows, strict=True)) if rows else [() for _ in columns]
    for place, column in enumerate(columns):
        if column.kind in ("text", "payload"):
            values[place] = [_text(each) for each in values[place]]
    return values


def expanded(columns: Sequence[Column], rows: Rows) -> tuple[list[Column], list[Sequence[Any]]]:
    """Like `transposed`, with a column for each field of the JSON payloads: `event.kind`, `event.data.total`.

    The column with the stored text remains, because a payload can be something else than a JSON object. If all payloads
    are numbers, the column contains numbers.
    """
    values = transposed(columns, rows)
    all_columns, all_values = list(columns), list(values)
    for place, column in enumerate(columns):
        if column.kind == "payload":
            if numbers := _numbers(values[place]):
                all_columns[place], all_values[place] = Column(column.name, _kind_of(numbers)), numbers
                continue
            found: dict[str, list[Any]] = {}
            for row, stored in enumerate(values[place]):
                for name, value in _leaves(column.name, _decoded(stored)):
                    if name not in found:
                        found[name] = [None] * len(rows)
                    found[name][row] = value
            all_columns += [Column(name, _kind_of(each)) for name, each in found.items()]
            all_values += found.values()
    return all_columns, all_values


def plain(kind: Kind, value: Any) -> Any:
    """Convert an instant to a datetime and a duration to a timedelta. Other values are returned unchanged."""
    if value is None or kind not in ("instant", "duration"):
        return value
    span = timedelta(microseconds=int(value))
    return EPOCH + span if kind == "instant" else span


def _text(stored: Any) -> Any:
    return str(stored, "utf-8", "replace") if isinstance(stored, (bytes, memoryview)) else stored


def _decoded(stored: Any) -> Any:
    """Parse JSON, or return None. Half of a surrogate pair is replaced, because polars and files cannot store it."""
    try:
        value = json.loads(stored)
        if SURROGATE.search(stored):
            text = json.dumps(value, ensure_ascii=False)
            value = json.loads(text.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))
        return value
    except (ValueError, TypeError, RecursionError):
        return None


def _numbers(payloads: Sequence[Any]) -> list[int | float]:
    """Return the payloads as numbers, or an empty list if one of them is something else."""
    numbers = []
    for stored in payloads:
        number = _decoded(stored)
        if type(number) not in (int, float):
            return []
        numbers.append(number)
    return numbers


def _leaves(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, child in value.items():
            inner = f"{name}.{key}"
            if isinstance(child, dict) and child:
                yield from _leaves(inner, child)
            else:
                yield inner, child


def _kind_of(values: Sequence[Any]) -> Kind:
    kinds = {type(value) for value in values if value is not None}
    if kinds == {bool}:
        return "truth"
    if kinds == {int}:
        return "integer" if all(value is None or -(2**63) <= value < 2**63 for value in values) else "value"
    if kinds and kinds <= {int, float}:
        return "number"
    return "text" if kinds == {str} else "value"
