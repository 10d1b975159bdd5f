"""Convert the fields of JSON payloads to additional columns."""

import json
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from qstore.explore.rows.columns import Column, Kind, Rows, transposed

SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")

MANY_COLUMNS = 500
"""The most columns that the fields get, unless `COLUMNS_PER_FIELD` allows more.

Each column has a cell in each row. Without a limit, objects with ids as keys would need memory for rows times rows.
"""

COLUMNS_PER_FIELD = 10
"""How many columns are allowed for each field of an average payload."""

DEEPEST = 50
"""Objects that are nested more deeply stay in one column."""

Path = tuple[str, ...]
"""The keys that lead to a field."""


def expanded(columns: Sequence[Column], rows: Rows) -> tuple[list[Column], list[Sequence[Any]]]:
    """Return the columns and their values, plus a column for each field of the JSON payloads, such as `event.kind`.

    The column with the stored text remains, because a payload can be something else than a JSON object. If all payloads
    are numbers, the column contains numbers.
    """
    values = transposed(columns, rows)
    all_columns = list(columns)
    all_values = list(values)
    for index, column in enumerate(columns):
        if column.kind == "payload":
            if numbers := _numbers(values[index]):
                all_columns[index] = Column(column.name, _kind_of(numbers))
                all_values[index] = numbers
                continue
            found = _columns(column.name, values[index])
            all_columns += [Column(name, _kind_of(field_values)) for name, field_values in found.items()]
            all_values += found.values()
    return all_columns, all_values


def _columns(name: str, payloads: Sequence[Any]) -> dict[str, list[Any]]:
    fields = _fields(payloads, ())
    count = sum(len(rows) for rows, _ in fields.values())
    most = max(MANY_COLUMNS, COLUMNS_PER_FIELD * count // max(len(payloads), 1))
    if len(fields) > most:
        whole = set[Path]()
        _fit((), fields, most, whole)
        fields = {} if () in whole else _fields(payloads, whole)
    found: dict[str, list[Any]] = defaultdict(lambda: [None] * len(payloads))
    for path, (rows, values) in fields.items():
        column = found[".".join((name, *path))]
        for row, value in zip(rows, values, strict=True):
            column[row] = value
    return found


def _fields(payloads: Sequence[Any], whole: Collection[Path]) -> dict[Path, tuple[list[int], list[Any]]]:
    """Return the rows that have each field, and its values. The objects in `whole` are not split."""
    fields: dict[Path, tuple[list[int], list[Any]]] = defaultdict(lambda: ([], []))
    for row, stored in enumerate(payloads):
        if isinstance(payload := _decoded(stored), dict):
            for path, value in _leaves((), payload, whole):
                rows, values = fields[path]
                rows.append(row)
                values.append(value)
    return fields


def _leaves(path: Path, value: dict[str, Any], whole: Collection[Path]) -> Iterator[tuple[Path, Any]]:
    for key, child in value.items():
        inner = (*path, key)
        if isinstance(child, dict) and child and inner not in whole and len(inner) < DEEPEST:
            yield from _leaves(inner, child, whole)
        else:
            yield inner, child


def _fit(path: Path, fields: Iterable[Path], most: int, whole: set[Path]) -> int:
    """Choose nested objects that stay in one column, until the fields below `path` need at most `most` columns.

    Adds the paths of these objects to `whole`, and returns the number of columns that are needed.
    """
    children: dict[Path, list[Path]] = defaultdict(list)
    for field in fields:
        children[field[: len(path) + 1]].append(field)
    width = sum(map(len, children.values()))
    widest_first = sorted(children.items(), key=lambda child: -len(child[1]))
    has_ids_as_keys = bool(path) and len(children) >= len(widest_first[0][1])
    if has_ids_as_keys or len(children) > most:
        whole.add(path)
        return 1
    for inner, inside in widest_first:
        if width > most:
            width += _fit(inner, inside, max(most - width + len(inside), 1), whole) - len(inside)
    return width


def _decoded(stored: Any) -> Any:
    """Parse JSON, or return None. Half of a surrogate pair is replaced, because polars and files cannot store it."""
    try:
        value = json.loads(stored)
        if SURROGATE.search(stored):
            text = json.dumps(value, ensure_ascii=False)
            value = json.loads(text.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))
        return value
    except ValueError, TypeError, RecursionError:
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


def _kind_of(values: Sequence[Any]) -> Kind:
    kinds = {type(value) for value in values if value is not None}
    if kinds == {bool}:
        return "truth"
    if kinds == {int}:
        return "integer" if all(value is None or -(2**63) <= value < 2**63 for value in values) else "value"
    if kinds and kinds <= {int, float}:  # a float would round a larger integer
        return "number" if all(type(value) is not int or abs(value) <= 2**53 for value in values) else "value"
    return "text" if kinds == {str} else "value"
