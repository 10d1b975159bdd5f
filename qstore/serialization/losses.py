"""Finds the parts of a value that its JSON would lose. The descriptions omit the values, which can be confidential."""

import math
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass, replace
from enum import Enum
from typing import Any

from pydantic import BaseModel, Secret, SecretBytes, SecretStr
from pydantic_core import to_json, to_jsonable_python

from qstore.common.scalars import plain_number
from qstore.errors import InvalidInput, short_repr

MASK = "**********"
"""The text that pydantic writes in place of a secret."""

SECRETS = (Secret, SecretStr, SecretBytes)


@dataclass(frozen=True)
class Loss:
    """Describes a part of a value that JSON would lose or change: the problem, the path to the part, and a remedy."""

    problem: str
    remedy: str
    path: tuple[object, ...] = ()
    kind: type[InvalidInput] = InvalidInput

    def under(self, key: object) -> Loss:
        """Return this loss with `key` put in front of its path, for the enclosing value."""
        return replace(self, path=(key, *self.path))

    def error(self, field: str) -> InvalidInput:
        """Return the error for the argument `field`."""
        where = ".".join(key if isinstance(key, str) and key.isidentifier() else short_repr(key) for key in self.path)
        if len(where) > 200:
            where = f"{where[:100]}…{where[-100:]}"
        return self.kind(field, f"{self.problem}{f' at {where}' if where else ''}. {self.remedy}")


SURROGATE = Loss(
    "expected text that UTF-8 can encode, found a lone surrogate", "Decode the text with errors='replace', or remove it"
)
HIDDEN = Loss(
    "expected a value that arrives as it was sent, found a secret that pydantic would replace with asterisks",
    "Send a reference to the secret. To store it as plain text, use get_secret_value(), for example in a"
    " field_serializer",
)
_SAME_KEYS = Loss("expected keys that differ as text, found two that become the same key in JSON", "Use str keys")


def not_finite(number: float) -> Loss:
    """Return the `Loss` that describes NaN or infinity."""
    return Loss(f"expected finite numbers, as JSON requires, found {number}", "Send None or text instead")


def has_surrogate(text: str) -> bool:
    """Whether UTF-8 cannot encode a text."""
    try:
        text.isascii() or text.encode()
    except UnicodeEncodeError:
        return True
    return False


def find_loss(value: Any, dumped: str) -> Loss | None:
    """Return the first part of a value for which pydantic has silently written something else to `dumped`."""
    children: Iterable[tuple[object, object]]
    if isinstance(value, dict):
        if loss := _loss_of_keys(value):
            return loss
        children = value.items()
    elif isinstance(value, (list, tuple, set, frozenset, deque)):
        children = enumerate(value)
    elif isinstance(value, BaseModel):
        children = value
    elif is_dataclass(value) and not isinstance(value, type):
        children = ((field.name, getattr(value, field.name, None)) for field in fields(value))
    else:
        return _loss_of_leaf(value.value if isinstance(value, Enum) else value, dumped)
    for key, child in children:
        kind = type(child)
        if child is None or kind is int or kind is bool or (type(child) is str and child.isascii()):
            continue
        if type(child) is float and math.isfinite(child):
            continue
        if loss := find_loss(child, dumped):
            return loss.under(key)
    return None


def _loss_of_keys(value: dict[Any, Any]) -> Loss | None:
    try:
        return SURROGATE if has_surrogate("".join(value)) else None
    except TypeError:  # not all keys are text
        if any(isinstance(key, str) and has_surrogate(key) for key in value):
            return SURROGATE
    if any(isinstance(key, SECRETS) for key in value):
        return HIDDEN
    with suppress(ValueError, TypeError):  # only the model's own serializer knows these keys
        if len(to_jsonable_python(dict.fromkeys(value))) < len(value):
            return _SAME_KEYS
    return None


def _loss_of_leaf(value: object, dumped: str) -> Loss | None:
    if isinstance(value, str):
        return SURROGATE if has_surrogate(value) else None
    if isinstance(value, SECRETS):
        # A serializer may have revealed the secret. A subclass of Secret can have a mask of its own.
        is_masked = MASK in dumped or to_json(str(value)).decode() in dumped
        return HIDDEN if is_masked and value.get_secret_value() not in ("", b"") else None
    number = plain_number(value)
    if isinstance(number, float) and not math.isfinite(number) and "null" in dumped:
        return not_finite(number)
    return None
