"""Converts values to JSON for the stores, and decodes stored payloads."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Never, TypeVar, cast

from pydantic import BaseModel, JsonValue, TypeAdapter, ValidationError
from pydantic_core import PydanticSerializationError, from_json

from qstore.errors import InvalidInput, InvalidType, UndecodablePayload, short_repr

T = TypeVar("T")

SHORT_JSON = 400
"""Characters with which JSON cannot exceed the limits of pydantic's parser: 200 levels, and 4,300 digits."""


def dump_json(field: str, value: object) -> str:
    """Convert a plain value to compact JSON. Keeps the order of keys, and does not escape Unicode characters.

    InvalidInput for NaN and infinity. InvalidType for a value or key with a type that JSON does not have.
    """
    try:
        _check_json(field, value)
        dumped = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except RecursionError as error:
        raise InvalidInput(
            field, "expected a JSON value, found one that is nested too deeply or contains itself"
        ) from error
    except ValueError as error:  # Python does not convert integers with more than 4,300 digits to text
        if isinstance(error, InvalidInput):
            raise
        raise InvalidInput(field, f"expected a value that can be converted to JSON: {error}") from error
    if _has_surrogate(dumped):
        raise _surrogate_error(field)
    return dumped


def dump(field: str, value: T, adapter: TypeAdapter[T] | None = None, *, is_valid: bool = False) -> str:
    """Convert a pydantic model, or a value of the adapter's type, to JSON. InvalidType if the value has another type.

    For a model this uses `model_dump_json()`, as the file formats require. The adapter would omit the fields of a
    subclass. `is_valid`: the caller knows that the JSON will match the adapter's type.
    """
    kind: type = type(value)
    try:
        if _is_plain_model(kind):  # do what `model_dump_json` does, in half the time
            dumped = cast(BaseModel, value).__pydantic_serializer__.to_json(value).decode()
        elif isinstance(value, BaseModel):
            dumped = value.model_dump_json()
        else:
            dumped = cast(TypeAdapter[T], adapter).dump_json(value, warnings="error").decode()
        # Raises if a reader could not decode the JSON, for example because it is nested too deeply.
        if adapter is None:
            from_json(dumped, allow_inf_nan=False)
        elif not is_valid or len(dumped) > SHORT_JSON:
            adapter.validator.validate_json(dumped, by_alias=True, by_name=True)  # faster than the adapter's method
    except (ValueError, PydanticSerializationError) as error:
        raise _not_serializable(field, value, adapter, error) from error
    if "null" in dumped or "\ufffd" in dumped:  # pydantic writes these for NaN, and for lone surrogates in keys
        _check_leaves(field, value, adapter)
    return dumped


@lru_cache(maxsize=1000)
def _is_plain_model(kind: type) -> bool:
    """Whether a class is a model that does not define `model_dump_json` itself."""
    return issubclass(kind, BaseModel) and kind.model_dump_json is BaseModel.model_dump_json


def decode(id: int, raw: bytes, adapter: TypeAdapter[T]) -> T:
    """Decode a stored payload. UndecodablePayload if it does not match the adapter's type."""
    try:
        # Fields are stored under their names, not under their aliases. Other programs can use either.
        return adapter.validate_json(raw, by_alias=True, by_name=True)
    except ValidationError as error:
        raise UndecodablePayload(
            f"message {id}: the stored payload cannot be decoded: {_problems(error)}", id=id, raw=_readable(raw)
        ) from error


def decode_json(id: int, raw: bytes) -> JsonValue:
    """Decode stored JSON. UndecodablePayload if it is not valid JSON."""
    try:
        value: JsonValue = json.loads(as_text(id, raw), parse_constant=_refuse_constant)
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


def _readable(raw: bytes) -> str | bytes:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def _not_serializable(field: str, value: T, adapter: TypeAdapter[T] | None, error: Exception) -> InvalidInput:
    """Return the error for a value that could not be converted to JSON."""
    if isinstance(error, ValidationError):
        return InvalidInput(
            field, f"expected a value that its own type can read back from JSON. It would fail with: {_problems(error)}"
        )
    if isinstance(error, (PydanticSerializationError, UnicodeEncodeError)):
        leaves = _leaves(_as_python(value, adapter))
        with suppress(RecursionError):  # the value contains itself
            if any(isinstance(leaf, str) and _has_surrogate(leaf) for leaf in leaves):
                return _surrogate_error(field)
        return InvalidType(field, f"expected a value that pydantic can convert to JSON: {error}")
    return InvalidInput(field, f"expected a value that can be read back from JSON: {error}")


def _surrogate_error(field: str) -> InvalidInput:
    return InvalidInput(field, "expected text that UTF-8 can encode, found a lone surrogate")


def _problems(error: ValidationError) -> str:
    """Describe a ValidationError without the payload: errors are logged, and payloads can be confidential."""
    problems = error.errors(include_url=False, include_context=False, include_input=False)
    return "; ".join(f"{'.'.join(map(str, each['loc']))}: {each['msg']}".removeprefix(": ") for each in problems)


def _check_leaves(field: str, value: T, adapter: TypeAdapter[T] | None) -> None:
    for leaf in _leaves(_as_python(value, adapter)):
        if isinstance(leaf, float) and not math.isfinite(leaf):
            raise InvalidInput(field, f"expected finite numbers, as JSON requires, found {leaf}")
        if isinstance(leaf, str) and _has_surrogate(leaf):
            raise _surrogate_error(field)


def _as_python(value: T, adapter: TypeAdapter[T] | None) -> object:
    if isinstance(value, BaseModel):
        return value.model_dump()
    return cast(TypeAdapter[T], adapter).dump_python(value, warnings="none")


def _leaves(value: object) -> Iterator[object]:
    if isinstance(value, dict):
        for key, child in value.items():
            yield key
            yield from _leaves(child)
    elif isinstance(value, (list, tuple, set, frozenset)):
        for child in value:
            yield from _leaves(child)
    else:
        yield value


def _has_surrogate(text: str) -> bool:
    return any("\ud800" <= character <= "\udfff" for character in text)


def _check_json(field: str, value: object) -> None:
    if value is None or isinstance(value, (str, bool, int)):
        return
    if isinstance(value, float):
        if not math.isfinite(value):
            raise InvalidInput(field, f"expected finite numbers, as JSON requires, found {value}")
    elif isinstance(value, dict):
        for key, child in value.items():
            if not isinstance(key, str):
                raise InvalidType(field, f"expected str keys, found {short_repr(key)} ({type(key).__qualname__})")
            _check_json(field, child)
    elif isinstance(value, (list, tuple)):
        for child in value:
            _check_json(field, child)
    else:
        raise InvalidType.of(field, value, "a JSON value or a pydantic model")


def _refuse_constant(constant: str) -> Never:
    raise ValueError(f"{constant} is not valid JSON")
