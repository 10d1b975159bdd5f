"""The attributes with the suffix `_utc`, which give an epoch column as a `datetime`, on an object and in a query.

On PostgreSQL, functions such as `date` read a `timestamptz` in the session's time zone. So a twin is a `timestamp`
without a zone, in UTC. An operator would read such a value in the session's zone if the other operand has a zone, as
`now()` has. So the operands of comparisons and of arithmetic are converted to `timestamptz`.

On MySQL, a twin is a DATETIME in UTC, and `now()` is one in the session's zone. A comparison with any SQL expression
but a twin reads that expression in the session's zone, as PostgreSQL does.
"""

from datetime import UTC, date, datetime, time, timedelta
from math import floor
from typing import Any, override

from sqlalchemy import (
    BinaryExpression,
    ColumnClause,
    ColumnElement,
    DateTime,
    Dialect,
    Function,
    Label,
    ScalarSelect,
    TypeDecorator,
    func,
    literal_column,
)
from sqlalchemy.ext.hybrid import hybrid_property
from sqlalchemy.sql import operators
from sqlalchemy.sql.operators import OperatorType

from qstore.common.clock import EPOCH, utc
from qstore.orm import mysql
from qstore.orm.call_functions import LAST_SECOND
from qstore.orm.epochs import with_time_zone
from qstore.orm.functions import define

FIRST_SECOND = -62_135_596_800
"""The beginning of the year 1, and of `datetime`."""

MICROSECONDS = 1_000_000


class _Time(TypeDecorator[datetime]):
    """A time that is read in UTC. A query can compare it with an aware datetime, a day in UTC, or an ISO text."""

    impl = DateTime(timezone=True)
    cache_ok = True

    @override
    def coerce_compared_value(self, op: OperatorType | None, value: Any) -> Any:
        if isinstance(value, datetime):
            with_time_zone(value)  # raises in the line that has the comparison
        return self if isinstance(value, (date, str)) else self.impl_instance.coerce_compared_value(op, value)

    @override
    def process_bind_param(self, value: Any, dialect: Dialect) -> datetime | None:
        if value is None:
            return None
        if isinstance(value, datetime):
            return utc(with_time_zone(value))
        if isinstance(value, date):
            return datetime.combine(value, time(), UTC)
        return utc(value)

    @override
    def process_result_value(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        return value and utc(value)


class _TimeWithoutZone(_Time):
    """The type of a twin, and of expressions such as `max(twin)`."""

    impl = DateTime()
    cache_ok = True

    class Comparator(TypeDecorator.Comparator[datetime], DateTime.Comparator[datetime]):
        @override
        def operate(self, op: OperatorType, *other: Any, **kwargs: Any) -> Any:
            if not _needs_zone(op):
                return super().operate(op, *other, **kwargs)
            if operators.is_comparison(op):
                other = tuple(map(_compared, other))
            result = _with_zone(self.expr).operate(op, *map(_operand, other), **kwargs)
            return _without_zone(result) if isinstance(result.type, (_Time, DateTime)) else result

    comparator_factory = Comparator

    @override
    def process_bind_param(self, value: Any, dialect: Dialect) -> datetime | None:
        aware = super().process_bind_param(value, dialect)
        return aware and aware.replace(tzinfo=None)


_with_zone = define(_Time(), "<0>", "(<0>) AT TIME ZONE 'UTC'")
_without_zone = define(_TimeWithoutZone(), "<0>", "(<0>) AT TIME ZONE 'UTC'")
_in_session_zone = define(_Time(), "<0>", "(<0>) AT TIME ZONE 'UTC'", "convert_tz(<0>, '+00:00', @@time_zone)")
_from_session_zone = define(_Time(), "<0>", "<0>", "convert_tz(<0>, @@time_zone, '+00:00')")


def _compared(other: Any) -> Any:
    """Convert an SQL expression that is no twin to UTC on MySQL. A parameter is in UTC already."""
    element = other.__clause_element__() if hasattr(other, "__clause_element__") else other
    is_expression = isinstance(element, (BinaryExpression, ColumnClause, Function, Label, ScalarSelect))
    return _from_session_zone(other) if is_expression and not isinstance(element.type, _TimeWithoutZone) else other


def _needs_zone(op: OperatorType | None) -> bool:
    return op is not None and (operators.is_comparison(op) or op in (operators.add, operators.sub))


def _operand(other: Any) -> Any:
    """Add the zone to an operand that is a twin. `between` and `in_` have several operands."""
    if isinstance(other, (list, tuple)):
        return [_operand(member) for member in other]
    return _with_zone(other) if isinstance(getattr(other, "type", None), _TimeWithoutZone) else other


# The arguments are a column, and its units in a second. SQLite sorts a text after all numbers, so it is not valid.
_IS_VALID = f"<0> BETWEEN {FIRST_SECOND}.0 * <1> AND {LAST_SECOND}.0 * <1>"
_SINCE_FIRST_SECOND = f"(CAST(round(<0> * ({MICROSECONDS} / <1>)) AS INTEGER) + {-FIRST_SECOND * MICROSECONDS})"

_FromEpoch: Any = define(
    _TimeWithoutZone(),
    f"CASE WHEN {_IS_VALID} THEN datetime({_SINCE_FIRST_SECOND} / {MICROSECONDS} - {-FIRST_SECOND}, 'unixepoch')"
    f" || '.' || substr({MICROSECONDS} + {_SINCE_FIRST_SECOND} % {MICROSECONDS}, 2) END",
    f"CASE WHEN {_IS_VALID} THEN to_timestamp(CAST(<0> AS double precision) / <1>) AT TIME ZONE 'UTC' END",
    f"CASE WHEN {_IS_VALID} THEN {mysql.from_microseconds(f'floor(<0> * ({MICROSECONDS} DIV <1>) + 0.5)')} END",
)


class _Twin(_FromEpoch):  # type: ignore[misc]  # `define` makes the class
    """A twin in a query."""

    inherit_cache = True

    def self_group(self, against: OperatorType | None = None) -> ColumnElement[Any]:
        """Add the zone to a right operand, as in `func.now() - twin`. `Comparator` sees only left operands."""
        if against is not None and operators.is_comparison(against):
            return _in_session_zone(self)
        return _with_zone(self) if _needs_zone(against) else self


def utc_twin(column: str, *, per_second: int, zero_is_never: bool = False) -> hybrid_property[datetime | None]:
    """Return the twin of an epoch column. `per_second`: 1 for a column of seconds, and 1000 for milliseconds."""
    name = f"{column}_utc"

    def on_object(row: Any) -> datetime | None:
        epoch = getattr(row, column)
        if zero_is_never and epoch == 0:
            return None
        return _as_datetime(epoch, per_second)

    def in_query(model: Any) -> ColumnElement[datetime | None]:
        epoch = getattr(model, column)
        if zero_is_never:
            epoch = func.nullif(epoch, literal_column("0"))
        twin: ColumnElement[datetime | None] = _Twin(epoch, literal_column(str(per_second)))
        return twin.label(name)

    on_object.__name__ = name
    on_object.__doc__ = f"`{column}` as a `datetime` in UTC. None if the column is NULL or no valid time."
    return hybrid_property(on_object, expr=in_query)


def _as_datetime(epoch: object, per_second: int) -> datetime | None:
    if not isinstance(epoch, (int, float)):  # on SQLite, another program can store any value
        return None
    if not FIRST_SECOND * per_second <= epoch <= LAST_SECOND * per_second:
        return None
    microseconds = epoch * (MICROSECONDS // per_second)
    return EPOCH + timedelta(microseconds=floor(microseconds + 0.5))  # as SQLite rounds
