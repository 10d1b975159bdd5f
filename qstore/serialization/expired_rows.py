"""Refuses the rows of SQLModel that a commit has expired.

pydantic reads a model's `__dict__`, and so writes such a row as `{}`. Reading the JSON back does not show the loss,
because a table model validates nothing.
"""

from __future__ import annotations

import sys
from collections import deque
from dataclasses import dataclass, fields, is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin
from uuid import UUID

from pydantic import BaseModel, TypeAdapter
from sqlalchemy import inspect

from qstore.errors import InvalidInput

_SCALARS = (str, int, float, bytes, date, time, timedelta, Decimal, UUID, Enum, NoneType)

_JSON_SCALARS = frozenset({str, int, float, bool, NoneType})

_COLLECTIONS = (dict, list, tuple, set, frozenset, deque)


@dataclass(frozen=True, slots=True)
class _Shape:
    """Where the values of a class can have a row."""

    is_row: bool
    is_collection: bool
    fields: list[str]
    attributes: list[str]


@lru_cache(maxsize=1000)
def has_table_model(adapter: TypeAdapter[Any]) -> bool:
    """Whether a type names a table model at any depth. True if that is unknown."""
    if not isinstance(adapter.core_schema, dict):  # pydantic has not built the schema yet
        return True
    if "sqlmodel" not in sys.modules:
        return False
    nodes: list[Any] = [adapter.core_schema]
    seen: set[int] = set()
    for node in nodes:  # the loop adds the children of each node
        if isinstance(node, type) and _is_table_model(node):
            return True
        if isinstance(node, _COLLECTIONS) and id(node) not in seen:
            seen.add(id(node))
            nodes += node.values() if isinstance(node, dict) else node
    return False


def refuse_expired_rows(field: str, value: Any) -> None:
    """Raise InvalidInput, for the argument `field`, if a value is or contains a row that is expired as a whole.

    This runs for many sends, so it calls no Python function for a scalar or a model that is no row.
    """
    if "sqlmodel" not in sys.modules or _shape_of(value.__class__) is None:
        return
    parts = [value]
    seen: set[int] = set()
    for part in parts:  # the loop adds the parts of each part
        kind: type = type(part)
        if kind in _JSON_SCALARS:
            continue
        identity = id(part)
        if identity in seen:
            continue
        seen.add(identity)
        if kind is dict:  # JSON's own types are the most frequent, and need no shape
            parts += part.values()
            continue
        if kind is list:
            parts += part
            continue
        shape = _shape_of(kind)
        if shape is None:
            continue
        if shape.is_row:
            _refuse_if_expired(field, part)
        if shape.is_collection:
            parts += part.values() if isinstance(part, dict) else part
        for name in shape.fields:  # `getattr` would load a row, or warn of a deprecated field
            parts.append(part.__dict__.get(name))
        for name in shape.attributes:
            parts.append(getattr(part, name, None))


def _refuse_if_expired(field: str, row: Any) -> None:
    kind: type = type(row)
    if vars(row).keys() >= _model_fields(kind):  # a `model_copy` expires with its row, but keeps its values
        return
    state = inspect(row, raiseerr=False)
    if state is not None and state.expired:
        found = f"found an expired {kind.__name__}, as after a commit"
        advice = "Call session.refresh(row) first, or create the session with expire_on_commit=False"
        raise InvalidInput(field, f"expected a row whose attributes are loaded, {found}. {advice}")


@lru_cache(maxsize=1000)
def _shape_of(kind: type) -> _Shape | None:
    """Return None if a value of this class neither is a row nor can contain one."""
    shape = _Shape(
        is_row=_is_table_model(kind),
        is_collection=issubclass(kind, _COLLECTIONS),
        fields=_nested_fields(kind),
        attributes=_other_attributes(kind),
    )
    has_parts = shape.is_collection or shape.fields or shape.attributes
    return shape if shape.is_row or has_parts else None


def _nested_fields(kind: type) -> list[str]:
    """Return the names of those fields of a model whose types allow a row."""
    if not issubclass(kind, BaseModel):
        return []
    return [name for name in _model_fields(kind) if not _has_only_scalars(kind.model_fields[name].annotation)]


def _has_only_scalars(annotation: object) -> bool:
    arguments = get_args(annotation)
    if arguments and get_origin(annotation) in (Union, UnionType, *_COLLECTIONS):
        return all(map(_has_only_scalars, arguments))
    return isinstance(annotation, type) and issubclass(annotation, _SCALARS)


@lru_cache(maxsize=1000)
def _model_fields(kind: type) -> frozenset[str]:
    """Return the names of the declared fields in the JSON of a model."""
    if not issubclass(kind, BaseModel):
        return frozenset()
    return frozenset(name for name, field in kind.model_fields.items() if not field.exclude)


def _other_attributes(kind: type) -> list[str]:
    """Return the attribute with a model's additional fields, or the names of a dataclass's fields."""
    if issubclass(kind, BaseModel) and kind.model_config.get("extra") == "allow":
        return ["__pydantic_extra__"]
    if is_dataclass(kind) and not _is_mapped(kind):  # pydantic itself loads the fields of a mapped dataclass
        return [field.name for field in fields(kind)]
    return []


def _is_table_model(kind: type) -> bool:
    return issubclass(kind, BaseModel) and _is_mapped(kind)


def _is_mapped(kind: type) -> bool:
    return inspect(kind, raiseerr=False) is not None
