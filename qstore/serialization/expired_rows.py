"""Refuses the rows of SQLModel that a commit has expired.

pydantic reads a model's `__dict__`, and so writes such a row as `{}`. Reading the JSON back does not show the loss,
because a table model validates nothing.
"""

from __future__ import annotations

import sys
from collections import deque
from dataclasses import fields, is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, filterfalse, repeat
from operator import methodcaller
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin
from uuid import UUID

from pydantic import BaseModel
from sqlalchemy import inspect

from qstore.errors import InvalidInput

_SCALARS = (str, int, float, bytes, date, time, timedelta, Decimal, UUID, Enum, NoneType)

_COLLECTIONS = (list, tuple, set, frozenset, deque)


def refuse_expired_rows(field: str, value: Any) -> None:
    """Raise InvalidInput, for the argument `field`, if a value is or contains a row that is expired as a whole.

    Each send runs this. So it searches level by level, takes all parts of one class at once, and calls no Python
    function for an ordinary value.
    """
    if "sqlmodel" not in sys.modules or _is_leaf(value.__class__):
        return
    level = [value]
    seen: set[int] = set()
    while level:
        below: list[Any] = []
        for kind in filterfalse(_is_leaf, set(map(type, level))):
            parts: list[Any] = []
            for part in level:
                if type(part) is kind and id(part) not in seen:
                    parts.append(part)
            seen.update(map(id, parts))
            if _is_table_model(kind):
                _refuse_expired(field, parts)
            if issubclass(kind, dict):
                below += chain.from_iterable(map(dict.values, parts))
            elif issubclass(kind, _COLLECTIONS):
                below += chain.from_iterable(parts)
            for name in _nested_fields(kind):  # `getattr` would load a row, or warn of a deprecated field
                below += map(methodcaller("get", name), map(vars, parts))
            for name in _other_attributes(kind):
                below += map(getattr, parts, repeat(name), repeat(None))
        level = below


def _refuse_expired(field: str, rows: list[Any]) -> None:
    for row in rows:
        kind: type = type(row)
        if vars(row).keys() >= _model_fields(kind):  # a `model_copy` expires with its row, but keeps its values
            continue
        state = inspect(row, raiseerr=False)
        if state is not None and state.expired:
            found = f"found an expired {kind.__name__}, as after a commit"
            advice = "Call session.refresh(row) first, or create the session with expire_on_commit=False"
            raise InvalidInput(field, f"expected a row whose attributes are loaded, {found}. {advice}")


@lru_cache(maxsize=1000)
def _is_leaf(kind: type) -> bool:
    """Whether a value of this class neither is a row nor can contain one."""
    has_nested_values = _nested_fields(kind) or _other_attributes(kind)
    if has_nested_values or _is_table_model(kind):
        return False
    return not issubclass(kind, (dict, *_COLLECTIONS))


@lru_cache(maxsize=1000)
def _nested_fields(kind: type) -> list[str]:
    """Return the names of those fields of a model whose types allow a row."""
    if not issubclass(kind, BaseModel):
        return []
    return [name for name in _model_fields(kind) if not _has_only_scalars(kind.model_fields[name].annotation)]


def _has_only_scalars(annotation: object) -> bool:
    arguments = get_args(annotation)
    if arguments and get_origin(annotation) in (Union, UnionType, dict, *_COLLECTIONS):
        return all(map(_has_only_scalars, arguments))
    return isinstance(annotation, type) and issubclass(annotation, _SCALARS)


@lru_cache(maxsize=1000)
def _is_table_model(kind: type) -> bool:
    return issubclass(kind, BaseModel) and _is_mapped(kind)


@lru_cache(maxsize=1000)
def _model_fields(kind: type) -> frozenset[str]:
    """Return the names of the declared fields in the JSON of a model."""
    if not issubclass(kind, BaseModel):
        return frozenset()
    return frozenset(name for name, field in kind.model_fields.items() if not field.exclude)


@lru_cache(maxsize=1000)
def _other_attributes(kind: type) -> list[str]:
    """Return the attribute with a model's additional fields, or the names of a dataclass's fields."""
    if issubclass(kind, BaseModel) and kind.model_config.get("extra") == "allow":
        return ["__pydantic_extra__"]
    if is_dataclass(kind) and not _is_mapped(kind):  # pydantic itself loads the fields of a mapped dataclass
        return [field.name for field in fields(kind)]
    return []


def _is_mapped(kind: type) -> bool:
    return inspect(kind, raiseerr=False) is not None
