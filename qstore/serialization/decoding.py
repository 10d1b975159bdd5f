"""Decodes stored payloads."""

from __future__ import annotations

import json
from typing import Any, Never, TypeVar

from pydantic import JsonValue, TypeAdapter, ValidationError

from qstore.errors import UndecodablePayload

T = TypeVar("T")


def decode(id: int, raw: bytes, adapter: TypeAdapter[T]) -> T:
    """Decode a stored payload. UndecodablePayload if it does not match the adapter's type."""
    try:
        return read(raw, adapter)
    except ValidationError as error:
        raise UndecodablePayload(
            f"message {id}: the stored payload cannot be decoded: {problems(error)}", id=id, raw=_readable(raw)
        ) from error


def read(raw: bytes | str, adapter: TypeAdapter[T]) -> T:
    """Return the value that a receiver gets for this JSON, or raise pydantic's ValidationError."""
    # Fields are stored under their names, not under their aliases. Other programs can use either.
    value: Any = adapter.validator.validate_json(raw, by_alias=True, by_name=True)  # faster than the adapter's method
    if extra := getattr(value, "__pydantic_extra__", None):  # documented, and faster than the property `model_extra`
        for name in type(value).model_computed_fields:  # the JSON has them, but they are no additional fields
            extra.pop(name, None)
    result: T = value
    return result


def decode_json(id: int, raw: bytes) -> JsonValue:
    """Decode stored JSON. UndecodablePayload if it is not valid JSON."""
    try:
        value: JsonValue = _decode_json(as_text(id, raw))
    except (ValueError, RecursionError) as error:
        raise UndecodablePayload(
            f"message {id}: the stored payload cannot be decoded: {error}", id=id, raw=_readable(raw)
        ) from error
    return value


def as_text(id: int, raw: bytes) -> str:
    """Decode stored text. UndecodablePayload if it is not UTF-8."""
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        raise UndecodablePayload(f"message {id}: the stored payload is not UTF-8: {error}", id=id, raw=raw) from error


def problems(error: ValidationError) -> str:
    """Describe a ValidationError without the payload: errors are logged, and payloads can be confidential."""
    found = error.errors(include_url=False, include_context=False, include_input=False)
    return "; ".join(f"{'.'.join(map(str, each['loc']))}: {each['msg']}".removeprefix(": ") for each in found)


def _readable(raw: bytes) -> str | bytes:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def _refuse_constant(constant: str) -> Never:
    raise ValueError(f"{constant} is not valid JSON")


_decode_json = json.JSONDecoder(parse_constant=_refuse_constant).decode
