"""The attributes with the suffix `_utc`, which give an epoch column as a `datetime`, on an object and in a query."""

from datetime import datetime, timedelta
from math import floor
from typing import Any

from sqlalchemy import ColumnElement, func, literal_column
from sqlalchemy.ext.hybrid import hybrid_property

from qstore.common.clock import EPOCH
from qstore.orm import mysql
from qstore.orm.call_functions import LAST_SECOND
from qstore.orm.functions import define
from qstore.orm.times import InstantWithoutZone, Time

FIRST_SECOND = -62_135_596_800
"""The beginning of the year 1, and of `datetime`."""

MICROSECONDS = 1_000_000


# The arguments are a column, and its units in a second. SQLite sorts a text after all numbers, so it is not valid.
_IS_VALID = f"<0> BETWEEN {FIRST_SECOND}.0 * <1> AND {LAST_SECOND}.0 * <1>"
_SINCE_FIRST_SECOND = f"(CAST(round(<0> * ({MICROSECONDS} / <1>)) AS INTEGER) + {-FIRST_SECOND * MICROSECONDS})"

_from_epoch = define(
    InstantWithoutZone(),
    f"CASE WHEN {_IS_VALID} THEN datetime({_SINCE_FIRST_SECOND} / {MICROSECONDS} - {-FIRST_SECOND}, 'unixepoch')"
    f" || '.' || substr({MICROSECONDS} + {_SINCE_FIRST_SECOND} % {MICROSECONDS}, 2) END",
    f"CASE WHEN {_IS_VALID} THEN to_timestamp(CAST(<0> AS double precision) / <1>) AT TIME ZONE 'UTC' END",
    f"CASE WHEN {_IS_VALID} THEN {mysql.from_microseconds(f'floor(<0> * ({MICROSECONDS} DIV <1>) + 0.5)')} END",
)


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
        return Time(_from_epoch(epoch, literal_column(str(per_second)))).label(name)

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
