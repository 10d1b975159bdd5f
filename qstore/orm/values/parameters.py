"""The Python values beside a field, and the types that send them to the database."""

import json
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from numbers import Integral, Real
from typing import Any, Never, override
from uuid import UUID

from sqlalchemy import JSON, BindParameter, ColumnOperators, Dialect, Row, RowMapping, Text, TypeDecorator, type_coerce
from sqlalchemy.sql.elements import ClauseElement, False_, Null, True_
from sqlalchemy.types import NullType, TypeEngine
lazy from sqlalchemy.dialects.postgresql import JSONB

from qstore.errors import InvalidInput
from qstore.formats.naming import MYSQL
from qstore.orm.values.refusals import refuse, refuse_time, refuse_type

_CONSTANTS = {Null: None, True_: True, False_: False}


def operand(given: Any) -> Any:
    """Return an operand as SQL, or as a value that JSON has. The items of a collection can be SQL too."""
    if type(given) in _CONSTANTS:
        return _CONSTANTS[type(given)]
    if isinstance(given, ClauseElement):
        return given
    if isinstance(given, ColumnOperators):  # the attribute of a model, or the variable of a lambda
        return type_coerce(given, NullType()).clause
    if hasattr(given, "__clause_element__"):  # such as a `Query`, which is also an iterable
        return given.__clause_element__()
    return _value(given)


def _value(given: object) -> Any:
    match given:
        case Enum():
            return _value(given.value)
        case None | bool() | str():
            return given
        case Integral():
            return int(given)
        case Real() | Decimal():
            return float(given)
        case datetime():
            refuse_time()
        case date() | UUID():
            return str(given)
        case Row() | RowMapping():
            raise InvalidInput("field", "expected a value, found a row of a result. Pass the query, or its scalars()")
        case Mapping():
            return {name: operand(item) for name, item in given.items()}
        case Iterable() if not isinstance(given, (bytes, bytearray)):
            return [operand(item) for item in given]
    return refuse_type(type(given))


def with_type(parameter: BindParameter[Any], new_type: TypeEngine[Any]) -> BindParameter[Any]:
    """Return a copy of a parameter, which gets the same values."""
    copy: BindParameter[Any] = type_coerce(parameter, new_type).typed_expression
    return copy


def is_untyped_parameter(value: object) -> bool:
    """Whether an operand is a parameter whose value can have any type."""
    return isinstance(value, BindParameter) and isinstance(value.type, NullType)


def is_long(value: object) -> bool:
    """Whether a value is an integer that a float cannot hold."""
    return isinstance(value, int) and abs(value) >= 2**53


def dumped(value: object) -> str:
    """Return a value as JSON, in the form in which SQLite writes it."""
    return json.dumps(operand(value), ensure_ascii=False, separators=(",", ":"), default=_refuse_sql)


def _refuse_sql(_item: object) -> Never:
    refuse("a list or an object beside a field cannot contain SQL or the variable of a lambda. Compare each part alone")


class JsonText(TypeDecorator[Any]):
    """Sends any value as JSON."""

    impl = Text
    cache_ok = True

    @override
    def process_bind_param(self, value: Any, dialect: Dialect) -> str:
        return dumped(value)


class Argument(TypeDecorator[Any]):
    """Sends a value in the form that a field has as the argument of a function."""

    impl = JSON
    cache_ok = True

    @override
    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        return dialect.type_descriptor(JSONB() if dialect.name == "postgresql" else JSON())

    @override
    def process_bind_param(self, value: Any, dialect: Dialect) -> Any:
        return operand(value)

    @override
    def bind_processor(self, dialect: Dialect) -> Callable[[Any], Any] | None:
        if dialect.name == "postgresql":
            return super().bind_processor(dialect)
        convert = _for_mysql if dialect.name in MYSQL else _for_sqlite
        return lambda value: convert(operand(value))


def _for_sqlite(value: object) -> object:
    return dumped(value) if isinstance(value, (list, dict)) else value


def _for_mysql(value: object) -> object:
    """The field is a text here. MySQL compares a text with a number as two floats, and in a list of tuples as texts."""
    if isinstance(value, (list, dict)):
        refuse("MySQL and MariaDB cannot compare a field with a list or an object in a tuple or an expanding parameter")
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return dumped(value) if isinstance(value, bool) or is_long(value) else value
