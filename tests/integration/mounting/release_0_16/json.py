"""The type of stored JSON in a query. No stored text makes its comparisons and conversions fail."""

from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Any, override
from uuid import UUID

from sqlalchemy import (
    JSON,
    BinaryExpression,
    Boolean,
    Numeric,
    case,
    type_coerce,
)
from sqlalchemy.sql import operators
from sqlalchemy.types import NullType

from qstore.orm.functions import Sql, define
from tests.integration.mounting.release_0_16 import conversions

_if_present = define(NullType(), "json_type(<0>, <1>)", "<2>", "<2>")
"""NULL for a missing value, which SQLAlchemy reads as `null` on SQLite. Arguments: the JSON, the path, the value."""


def _comparable(value: Any) -> Any:
    """Convert an operand of a type that JSON lacks to a text or a number."""
    if isinstance(value, (list, tuple, set)):
        return [_comparable(each) for each in value]
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, UUID) or type(value) is date:  # the text of a datetime depends on its time zone
        return str(value)
    return float(value) if isinstance(value, Decimal) else value


class LenientJson(JSON):
    """A JSON type whose conversions, such as `as_integer`, give NULL instead of an error.

    Different messages can have any value under one name.
    """

    class Comparator(JSON.Comparator[Any]):
        """The conversions of a document, or of a value in it."""

        @override
        def operate(self, op: operators.OperatorType, *other: Any, **kwargs: Any) -> Any:
            """Convert JSON to the type of the value that it is compared with. SQLite would compare its JSON text."""
            if not other or not operators.is_comparison(op):
                return super().operate(op, *other, **kwargs)
            if other[0] is JSON.NULL and op in (operators.eq, operators.ne):  # the symbol is an int
                return op(self.as_string(), None)
            other = tuple(map(_comparable, other))
            element = self.expr
            value = other[0]
            if value is None and isinstance(element, BinaryExpression):
                return op(_if_present(element.left, element.right, element), *other, **kwargs)
            if op in (operators.in_op, operators.not_in_op) and isinstance(value, list):
                value = next(iter(value), None)
            if isinstance(value, str):
                return op(self.as_string(), *other, **kwargs)
            if isinstance(value, bool):
                return op(self.as_boolean(), *other, **kwargs)
            if isinstance(value, (int, float)):
                is_too_long_for_float = isinstance(value, int) and abs(value) >= 2**53
                return op(self.as_integer() if is_too_long_for_float else self.as_float(), *other, **kwargs)
            return super().operate(op, *other, **kwargs)

        @override
        def as_string(self) -> Sql:
            return conversions.as_text(self.expr)

        @override
        def as_integer(self) -> Sql:
            return conversions.as_integer(self.expr)

        @override
        def as_float(self) -> Sql:
            return conversions.as_float(self.expr)

        @override
        def as_numeric(self, precision: int, scale: int, asdecimal: bool = True) -> Sql:
            rounded = conversions.as_rounded(self.expr, precision, scale)
            return type_coerce(rounded, Numeric(precision, scale, asdecimal=asdecimal))  # type: ignore[call-overload,unused-ignore]  # some versions of SQLAlchemy take only a literal `asdecimal`

        @override
        def as_boolean(self) -> Sql:
            return type_coerce(case({"true": True, "false": False}, value=self.as_string()), Boolean)

    comparator_factory = Comparator
