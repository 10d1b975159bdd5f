"""The field `data_types` of a message: what the JSON of its arguments and their annotations cannot tell.

It is a list of marks. Each has the path of a value in `data`, and its type or its time zone:
`[[["order", "ids", 0], "uuid"], [["start"], "zone:Europe/Berlin"]]`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import TypeAdapter

from qstore.errors import InvalidInput, short_repr
from qstore.serialization import dump_typed
from qstore.serialization.decoding import read

FIELD = "data_types"

Path = tuple[str | int, ...]
Mark = list[Any]

TYPES = {"uuid": UUID, "datetime": datetime, "date": date, "time": time, "timedelta": timedelta, "decimal": Decimal}
"""A datetime is also a date, so it comes first."""

ZONE = "zone:"

_has_time = re.compile(r"T\d\d:").search


def dump(name: str, value: Any, adapter: TypeAdapter[Any], marks: list[Mark]) -> str:
    """Convert an argument to JSON, and add its marks. InvalidInput if it would not arrive as it is."""
    try:
        dumped = dump_typed(name, value, adapter)
    except InvalidInput as error:
        try:
            arrived = read(adapter.dump_json(value, warnings=False), adapter)
        except (ValueError, TypeError):
            raise error from error.__cause__
        texts: dict[Path, Any] = {}
        for path, part in _parts(value, (name,)):
            kind = next((kind for kind, each in TYPES.items() if isinstance(part, each)), None)
            if kind is not None and isinstance(_at(arrived, path[1:]), str):
                texts[path] = json.loads(dump_typed(name, part, _adapter(kind)))
                marks.append([list(path), kind])
        if not texts:
            raise
        dumped = dump_typed(name, _replaced(value, (name,), texts), adapter)
    if _has_time(dumped):
        for path, part in _parts(value, (name,)):
            if isinstance(part, datetime) and isinstance(part.tzinfo, ZoneInfo) and part.tzinfo.key:
                marks.append([list(path), ZONE + part.tzinfo.key])
    return dumped


def restore(arguments: dict[str, Any], marks: Any) -> dict[str, Any]:
    """Return decoded arguments with their types. A value that its annotation has already converted stays."""
    values: dict[Path, Any] = {}
    try:
        for keys, kind in marks:
            part = values.get(path := tuple(keys), _at(arguments, path))
            if kind.startswith(ZONE):
                if isinstance(part, datetime) and part.tzinfo is not None:
                    values[path] = _in_zone(part, ZoneInfo(kind.removeprefix(ZONE)))
            elif isinstance(part, str):
                values[path] = read(json.dumps(part), _adapter(kind))
    except (ValueError, TypeError, LookupError, AttributeError, OSError) as error:
        expected = "expected types and time zones that this process knows, and that fit the arguments"
        raise InvalidInput(FIELD, f"{expected}, found {short_repr(marks)}") from error
    return {name: _replaced(value, (name,), values) for name, value in arguments.items()}


@cache
def _adapter(kind: str) -> TypeAdapter[Any]:
    return TypeAdapter(TYPES[kind])


def _in_zone(moment: datetime, zone: ZoneInfo) -> datetime:
    same = moment.replace(tzinfo=zone)  # `astimezone` would move a time that the change of the clocks skips
    return same if same.utcoffset() == moment.utcoffset() else moment.astimezone(zone)


def _parts(value: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    """Yield the values in dicts, lists and tuples."""
    if isinstance(value, dict) or type(value) in (list, tuple):
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            if type(key) in (str, int):
                yield from _parts(part, (*path, key))
    else:
        yield path, value


def _at(value: Any, path: Path) -> Any:
    """Return the value at a path, or None."""
    try:
        for key in path:
            value = value[key]
    except (LookupError, TypeError):
        return None
    return value


def _replaced(value: Any, path: Path, new: dict[Path, Any]) -> Any:
    """Return a copy of the value at a path, with the new values in their places."""
    if isinstance(value, dict):
        copy = value.copy()
        for key, part in value.items():
            copy[key] = _replaced(part, (*path, key), new)
        return copy
    if type(value) in (list, tuple):
        return type(value)(_replaced(part, (*path, index), new) for index, part in enumerate(value))
    return new.get(path, value)
