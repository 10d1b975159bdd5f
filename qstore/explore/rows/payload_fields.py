"""Filters messages and dead letters by the fields of their payloads, as `CallFilter` does by arguments."""

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from qstore.calls.filter import CallFilter
from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.explore.rows.reading import Reader


def with_fields(reader: Reader, fields: Mapping[str, Any] | None) -> Reader:
    """Return a reader of only the rows whose payload has these values. Dots in a name lead into nested objects.

    SQL finds the payloads that contain the values as text, and Python compares their fields.
    """
    if fields is None:
        return reader
    if not isinstance(fields, Mapping) or not all(isinstance(name, str) for name in fields):
        raise InvalidType.of("fields", fields, "a dict of values by the names of fields")
    filters = {name: _filter_of(name, value) for name, value in fields.items()}
    if fields and not reader.location.kind.has_groups:
        reader = reader.where("payload_type = 'json'")
    for number, filter in enumerate(filters.values()):
        [texts] = filter.texts_in_arguments()
        values = {f"field_{number}_{index}": text for index, text in enumerate(texts)}
        alternatives = (f"{reader.sql.position(reader.payload_column, f':{name}')} > 0" for name in values)
        reader = reader.where(f"({' OR '.join(alternatives)})", **values)

    def accepts(stored: str | bytes) -> bool:
        try:
            payload = json.loads(stored)
        except ValueError, TypeError, RecursionError:
            return False
        return all(filter.accepts_arguments("", _parent_of(name, payload)) for name, filter in filters.items())

    return replace(reader, accepts=accepts) if fields else reader


def _filter_of(name: str, value: object) -> CallFilter:
    try:
        return CallFilter(arguments={name.rpartition(".")[2]: value})
    except InvalidInput:
        expected = f"expected a value for {short_repr(name)} that a payload can have"
        raise InvalidInput("fields", f"{expected}, found {short_repr(value)}") from None


def _parent_of(name: str, payload: Any) -> dict[str, Any] | None:
    """Return the object that has the last part of a dotted name. None if the payload lacks it."""
    for key in name.split(".")[:-1]:
        payload = payload.get(key) if isinstance(payload, dict) else None
    return payload if isinstance(payload, dict) else None
