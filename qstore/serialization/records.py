"""Reads the fields of *records*, which are pydantic models and dataclasses.

pydantic documents the attributes `__pydantic_…__` that are used here. They are faster than its properties.
"""

from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from pydantic import AliasChoices, BaseModel

from qstore.serialization.rows import has_relationships


class RecordType(NamedTuple):
    """The fields of a model or a dataclass."""

    is_model: bool
    written: tuple[str, ...]
    """The names of the declared fields that are in the JSON."""
    computed: tuple[str, ...]
    names: dict[str, str]
    """The name of each declared field, by that name and by its aliases."""
    has_relationships: bool


@lru_cache(maxsize=1000)
def record_type(kind: type) -> RecordType | None:
    """Describe the fields of a class. None if it is neither a model nor a dataclass."""
    declared: dict[str, Any]
    if issubclass(kind, BaseModel):
        declared = kind.model_fields
        computed = tuple(kind.model_computed_fields)
    elif is_dataclass(kind):
        declared = {field.name: None for field in fields(kind)} | getattr(kind, "__pydantic_fields__", {})
        computed = ()
    else:
        return None
    names = {alias: name for name, field in declared.items() for alias in _aliases(field)}
    names |= {name: name for name in declared}
    written = tuple(name for name, field in declared.items() if field is None or not field.exclude)
    return RecordType(issubclass(kind, BaseModel), written, computed, names, has_relationships(kind))


def _aliases(field: Any) -> list[str]:
    alias = None if field is None else field.validation_alias
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    return [choice for choice in choices if isinstance(choice, str)]


def field_values(record: Any, kind: RecordType) -> dict[str, Any]:
    """Return the values of a record by name. Do not change the result. A model can also have other attributes in it."""
    if not kind.is_model:
        return {name: getattr(record, name, None) for name in kind.written}
    values: dict[str, Any] = record.__dict__  # `getattr` would load a row, or warn of a deprecated field
    extra = getattr(record, "__pydantic_extra__", None)
    return values | extra if extra else values


def set_field(record: Any, name: str, value: object) -> None:
    """Replace a value, also in a frozen record. This runs no validator, and does not count the field as set."""
    if not isinstance(record, BaseModel):
        object.__setattr__(record, name, value)
    elif name in vars(record):
        vars(record)[name] = value
    elif record.__pydantic_extra__ is not None:
        record.__pydantic_extra__[name] = value
