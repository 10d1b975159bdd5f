"""The types and operators of a time in a query: an attribute with the suffix `_utc`, or the result of `as_datetime`.

On PostgreSQL, functions such as `date` read a `timestamptz` in the session's time zone. So a `_utc` attribute is a
`timestamp` without a zone, in UTC. An operator would read such a value in the session's zone if the other operand has
a zone, as `now()` has. So the operands of comparisons and of arithmetic are converted to `timestamptz`.

On MySQL, both kinds are a DATETIME in UTC, and `now()` is one in the session's zone. A comparison with any other SQL
expression reads that expression in the session's zone, as PostgreSQL does.
"""

from datetime import UTC, date, datetime, time
from typing import Any, override

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import operators
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.operators import OperatorType

from qstore.common.clock import utc
from qstore.compat.sqlalchemy.ancestors import unwrapped
from qstore.errors import InvalidInput
from qstore.formats.naming import MYSQL
from qstore.orm.epochs import with_time_zone
from qstore.orm.functions import Sql, define
from qstore.orm.surroundings import operations_around, stored_type
from qstore.orm.values.forms import ValueType
from qstore.orm.values.parameters import with_type
from qstore.orm.values.refusals import refuse_time

_SUMS = (operators.add, operators.sub)


class _Operand(sa.TypeDecorator[datetime]):
    """A time that is read in UTC. A query can compare it with an aware datetime, a day in UTC, or an ISO text."""

    impl = sa.DateTime(timezone=True)
    cache_ok = True

    @override
    def coerce_compared_value(self, op: OperatorType | None, value: Any) -> Any:
        if isinstance(value, datetime):
            with_time_zone(value)  # raises in the line that has the comparison
        return self if isinstance(value, (date, str)) else self.impl_instance.coerce_compared_value(op, value)

    @override
    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> datetime | None:
        if value is None:
            return None
        if isinstance(value, datetime):
            return utc(with_time_zone(value))
        if isinstance(value, date):
            return datetime.combine(value, time(), UTC)
        return utc(value)

    @override
    def process_result_value(self, value: datetime | None, dialect: sa.Dialect) -> datetime | None:
        return value and utc(value)


class Instant(_Operand):
    """The type of `as_datetime`, and of expressions such as its `max`."""

    cache_ok = True

    class Comparator(sa.TypeDecorator.Comparator[datetime], sa.DateTime.Comparator[datetime]):
        """Gives each operand its zone."""

        @override
        def operate(self, op: OperatorType, *other: Any, **kwargs: Any) -> Any:
            if not _needs_zone(op):
                return super().operate(op, *other, **kwargs)
            operands = [_operand(operand, op) for operand in other]
            return self._with_own_type(_zoned(self.expr).operate(op, *operands, **kwargs))

        @override
        def reverse_operate(self, op: OperatorType, other: Any, **kwargs: Any) -> Any:
            return self._with_own_type(_zoned(self.expr).reverse_operate(op, other, **kwargs))

        def _with_own_type(self, result: Sql) -> Sql:
            if not isinstance(result.type, (_Operand, sa.DateTime)):
                return result
            return _without_zone(result) if isinstance(self.type, InstantWithoutZone) else _as_instant(result)

    comparator_factory = Comparator


class InstantWithoutZone(Instant):
    """The type of a `_utc` attribute, and of expressions such as its `max`."""

    impl = sa.DateTime()
    cache_ok = True

    @override
    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> datetime | None:
        aware = super().process_bind_param(value, dialect)
        return aware and aware.replace(tzinfo=None)


_as_operand = define(_Operand(), "<0>")
_as_instant = define(Instant(), "<0>")
_with_zone = define(_Operand(), "<0>", "(<0>) AT TIME ZONE 'UTC'")
_without_zone = define(InstantWithoutZone(), "<0>", "(<0>) AT TIME ZONE 'UTC'")
_in_session_zone = define(_Operand(), "<0>", "<0>", "convert_tz(<0>, '+00:00', @@time_zone)")
_from_session_zone = define(_Operand(), "<0>", "<0>", "convert_tz(<0>, @@time_zone, '+00:00')")


def _needs_zone(op: OperatorType | None) -> bool:
    return op is not None and (operators.is_comparison(op) or op in _SUMS)


def _zoned(instant: Sql) -> Sql:
    return _with_zone(instant) if isinstance(instant.type, InstantWithoutZone) else _as_operand(instant)


def without_conversions(operand: Sql) -> Sql:
    """Return an operand of a comparison as it was before it got its zone."""
    if isinstance(operand, sa.FunctionElement) and type(operand.type) is _Operand:
        return without_conversions(unwrapped(operand.clauses.clauses[0]))
    return operand


def _operand(given: Any, op: OperatorType) -> Any:
    """Give the right operand its zone."""
    if isinstance(given, (list, tuple)):  # the items of `in_`
        return [_operand(item, op) for item in given]
    if not isinstance(given, sa.SQLColumnExpression) or isinstance(given, sa.LambdaElement):
        return given
    element: Any = given.__clause_element__() if hasattr(given, "__clause_element__") else given
    if isinstance(element.type, ValueType):
        refuse_time()
    if isinstance(element, sa.BindParameter) and isinstance(element.type, sa.DateTime):
        return with_type(element, _Operand())  # its own type would drop the offset
    if isinstance(element.type, Instant):
        return _zoned(element)
    is_expression = isinstance(element, (sa.BinaryExpression, sa.ColumnClause, sa.Function, sa.Label, sa.ScalarSelect))
    return (
        _from_session_zone(given)
        if is_expression and op not in (*_SUMS, operators.in_op, operators.not_in_op)
        else given
    )


class Time(sa.FunctionElement[Any]):
    """Wraps the SQL of a time, whose type is an `Instant`."""

    inherit_cache = True
    name = "value"

    def __init__(self, instant: Sql) -> None:
        super().__init__(instant)
        self.type = instant.type

    @override
    def self_group(self, against: OperatorType | None = None) -> Any:
        """Add the zone to a right operand, as in `func.now() - time`. `Comparator` sees only left operands."""
        if against is not None and operators.is_comparison(against):
            return _in_session_zone(_zoned(self))
        return _zoned(self) if _needs_zone(against) else self


@compiles(Time)
def compile_time(element: Time, compiler: SQLCompiler, **options: Any) -> str:
    """Return the SQL of a time, unless the database would compute wrongly with it."""
    if compiler.dialect.name in ("sqlite", *MYSQL):  # `str` of a statement knows no database
        _refuse_arithmetic(compiler.dialect)
    return compiler.process(element.clauses.clauses[0], **options)


def _refuse_arithmetic(dialect: sa.Dialect) -> None:
    """SQLite would compute with the year, and MySQL with the digits of a time. A `timedelta` is a time there too."""
    for operation in operations_around():
        if operation.operator not in _SUMS:
            continue
        types = [operand.type for operand in operation.get_children() if isinstance(operand, sa.ColumnElement)]
        of_times = [kind for kind in types if isinstance(stored_type(kind, dialect), (sa.DateTime, sa.Date))]
        if len(of_times) > 1 and any(isinstance(kind, _Operand) for kind in of_times):
            raise InvalidInput(
                "time",
                "only PostgreSQL can add a timedelta to a time, or subtract times. Move the timedelta to the datetime,"
                " as in `time < now - timedelta(days=3)`. For the difference of two times, select both",
            )
