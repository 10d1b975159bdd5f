"""Converts values that have only the types of JSON."""

import json
import math
from datetime import date, time
from uuid import UUID

from pydantic_core import to_jsonable_python

from qstore.common.scalars import plain_number
from qstore.errors import InvalidInput, InvalidType, PayloadTooLarge, short_repr
from qstore.serialization.losses import SURROGATE, Loss, has_surrogate, not_finite

MOST_VALUES = 1_000_000
"""An oversized value is measured exactly up to this number of nested values. More would take too much time."""

MOST_BYTES = 128 * 2**20
"""An oversized value is measured exactly up to this size. More would take too much memory."""

_AS_TEXT = (UUID, date, time)
"""The types that the untyped fields of an event convert to text. `date` includes `datetime`."""


def _to_plain(value: object) -> object:
    return to_jsonable_python(value) if isinstance(value, _AS_TEXT) else plain_number(value)


_ENCODER = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":"), default=_to_plain
)


def dump_json(field: str, value: object, *, at_most: int, as_event_data: bool = False) -> str:
    """Convert a plain value to compact JSON. Keeps the order of keys, and does not escape Unicode characters.

    InvalidInput for NaN and infinity. InvalidType for a value or key with a type that JSON does not have.
    PayloadTooLarge for more than `at_most` bytes. `as_event_data`: convert a UUID, date, time or datetime to text.
    """
    try:
        if loss := _TypeCheck(field, at_most, _AS_TEXT if as_event_data else ()).loss(value):
            raise loss.error(field)
        dumped = _ENCODER.encode(value)
    except RecursionError as error:
        raise InvalidInput(
            field, "expected a JSON value, found one that is nested too deeply or contains itself. Send a flatter value"
        ) from error
    except ValueError as error:  # Python does not convert integers with more than 4,300 digits to text
        if isinstance(error, InvalidInput):
            raise
        raise InvalidInput(field, f"expected a value that can be converted to JSON: {error}") from error
    if not dumped.isascii() and has_surrogate(dumped):
        raise SURROGATE.error(field)
    return check_size(field, dumped, at_most)


def check_size(field: str, text: str, at_most: int) -> str:
    """Check that a text has at most `at_most` bytes of UTF-8."""
    if (size := len(text) if text.isascii() else len(text.encode())) > at_most:
        raise PayloadTooLarge(field, size=size, limit=at_most)
    return text


class _TypeCheck:
    """Checks the types in a value. It also counts items and bytes, so that it stops early in a far too large value."""

    def __init__(self, field: str, at_most: int, further_types: tuple[type, ...]) -> None:
        self._field = field
        self._further_types = further_types
        self._at_most = at_most
        self._values = 0
        self._bytes = 0

    def loss(self, value: object) -> Loss | None:
        if isinstance(value, str):
            self._bytes += len(value)
        elif isinstance(value, int):
            self._bytes += value.bit_length() // 4
        elif isinstance(value, (dict, frozendict)):
            for key, child in value.items():
                if not isinstance(key, str):
                    found = f"expected str keys, found {short_repr(key)} ({type(key).__qualname__})"
                    return Loss(found, "Convert the key with str()", kind=InvalidType)
                self._bytes += len(key)
                if loss := self.loss(child):
                    return loss.under(key)
        elif isinstance(value, (list, tuple)):
            for index, child in enumerate(value):
                if loss := self.loss(child):
                    return loss.under(index)
        elif value is not None and (loss := _loss_of_number(value)) and not isinstance(value, self._further_types):
            return loss
        self._values += 1
        if (self._values > MOST_VALUES or self._bytes > MOST_BYTES) and self._values + self._bytes > self._at_most:
            raise PayloadTooLarge(self._field, size=self._values + self._bytes, limit=self._at_most, or_more=True)
        return None


def _loss_of_number(value: object) -> Loss | None:
    number = value if isinstance(value, float) else plain_number(value)
    if isinstance(number, float):
        return None if math.isfinite(number) else not_finite(number)
    if isinstance(number, int):
        return None
    return Loss(
        f"expected a JSON value or a pydantic model, found {type(value).__qualname__}",
        "Convert it to text, a number, a list or a dict, or send one model with a field for it",
        kind=InvalidType,
    )
