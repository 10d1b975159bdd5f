"""Arithmetic with a field, as Python does it."""

from collections.abc import Callable
from decimal import Decimal
from typing import Any, override

from sqlalchemy import (
    BindParameter,
    ClauseElement,
    Dialect,
    Function,
    Numeric,
    TextClause,
    TypeDecorator,
    literal,
    type_coerce,
)
from sqlalchemy.sql import operators
from sqlalchemy.sql.visitors import iterate

from qstore.orm.functions import Sql, define
from qstore.orm.values.forms import Form, InForm, form_of
from qstore.orm.values.parameters import is_untyped_parameter, operand, with_type
from qstore.orm.values.refusals import refuse
from qstore.orm.values.usages import ARITHMETIC


class Number(TypeDecorator[Any]):
    """An int or a float. The servers compute with exact decimals, because a float would lose the last of 64 bits."""

    impl = Numeric(asdecimal=False)
    cache_ok = True

    class Comparator(TypeDecorator.Comparator[Any]):
        """Keeps the type through each operator."""

        @override
        def operate(self, op: operators.OperatorType, *other: Any, **kwargs: Any) -> Any:
            if op in ARITHMETIC:
                return _computed(op, self.expr, _as_operand(other[0]))
            return super().operate(op, *other, **kwargs)

        @override
        def reverse_operate(self, op: operators.OperatorType, other: Any, **kwargs: Any) -> Any:
            if op in ARITHMETIC:
                return _computed(op, _as_operand(other), self.expr)
            return super().reverse_operate(op, other, **kwargs)

    comparator_factory = Comparator

    @override
    def bind_processor(self, dialect: Dialect) -> Callable[[Any], Any]:
        return _checked if dialect.name == "sqlite" else _exact

    @override
    def result_processor(self, dialect: Dialect, coltype: Any) -> Callable[[Any], Any]:
        return _by_scale if dialect.name == "postgresql" else _plain


def _checked(value: object) -> int | float | None:
    number = operand(value)
    if number is not None and not isinstance(number, (int, float)):
        refuse(f"expected a number beside the number of a field, found {type(value).__name__}")
    return number


def _exact(value: object) -> Decimal | None:
    number = _checked(value)
    return None if number is None else Decimal(str(+number))  # `+True` is 1


def _plain(value: object) -> object:
    if not isinstance(value, Decimal):
        return value
    return int(value) if value == value.to_integral_value() else float(value)


def _by_scale(value: object) -> object:
    """PostgreSQL keeps the digits after the point through arithmetic, so they tell a float from an int."""
    if isinstance(value, Decimal) and not value.same_quantum(value.to_integral_value()):
        return float(value)
    return _plain(value)


def as_number(expression: Sql) -> Sql:
    """Return a field, or any other expression, as a number."""
    return InForm(expression, Form.NUMBER, Number())


def _as_operand(given: Any) -> Sql:
    other = operand(given)
    if not isinstance(other, ClauseElement):
        return literal(_checked(other), Number())
    if isinstance(other, BindParameter) and (is_untyped_parameter(other) or form_of(other) is Form.NUMBER):
        return with_type(other, Number())
    form = form_of(other)
    if form is Form.TEXT:
        refuse("expected a number in arithmetic with a field, found a text")
    return _bit(other) if form is Form.BOOLEAN else as_number(other)  # type: ignore[arg-type]  # it is a column


_bit = define(Number(), "<0>", "CAST(<0> AS integer)")

# SQL rounds a quotient towards 0, and Python down. SQLite's `%` drops the fractions of its operands.
_ARE_INTEGERS = "typeof(<0> + <1>) = 'integer'"
_REMAINDER = "mod(mod(<0>, <1>) + <1>, <1>)"
_FLOOR = "CAST(<0> / <1> AS INTEGER) - (<0> / <1> < CAST(<0> / <1> AS INTEGER))"
_quotient = define(Number(), "CAST(<0> AS REAL) / <1>", "CAST(<0> AS float8) / <1>", "(<0> + 0e0) / <1>")
_floored = define(
    Number(),
    f"CASE WHEN {_ARE_INTEGERS} THEN <0> / <1> - (<0> - <0> / <1> * <1> <> 0 AND (<0> < 0) <> (<1> < 0))"
    f" ELSE {_FLOOR} END",
    f"div(<0> - {_REMAINDER}, <1>)",
    f"round((<0> - {_REMAINDER}) / <1>)",
)
_remainder = define(Number(), "<0> - <2> * <1>", _REMAINDER, _REMAINDER)
"""The third argument is the result of `//`."""
_decimal = define(Number(), "<0>", "CAST(<0> AS numeric)")


_NAMES = define(Number(), "qstore_a")(), define(Number(), "qstore_b")()
_with_names = define(Number(), "SELECT <2> FROM (SELECT <0> AS qstore_a, <1> AS qstore_b)", "<3>", "<3>", turso="<3>")
"""Lets SQLite compute each operand once. Arguments: both operands, and a formula with `_NAMES` and without them."""


def _divided(op: operators.OperatorType, left: Sql, right: Sql) -> Sql:
    """Apply `//` or `%`."""
    exact = (_decimal(left), _decimal(right))
    quotient = _floored(*exact)
    return quotient if op is operators.floordiv else _remainder(*exact, quotient)


def _can_have_aggregate(operand: Sql) -> bool:
    """Whether an operand has a function or textual SQL. An aggregate would belong to the subquery of `_with_names`."""
    parts = iterate(operand)
    return any(isinstance(part, (Function, TextClause)) or getattr(part, "is_literal", False) for part in parts)


def _computed(op: operators.OperatorType, left: Sql, right: Sql) -> Sql:
    if op is operators.truediv:
        return _quotient(left, right)
    if op in (operators.floordiv, operators.mod):
        result = _divided(op, left, right)
        if _can_have_aggregate(left) or _can_have_aggregate(right):
            return result
        return _with_names(left, right, _divided(op, *_NAMES), result)
    return type_coerce(TypeDecorator.Comparator(left).operate(op, right), Number())
