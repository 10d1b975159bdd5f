"""`as_datetime`: an ISO 8601 text as an instant.

The text is a date, which a time with or without seconds can follow, and then `Z` or an offset of less than 15 hours.
Digits behind the microseconds are cut, as in Python. The databases would round them.
"""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler

from qstore.compat.sqlalchemy.ancestors import ancestors, is_wrapper
from qstore.errors import InvalidInput
from qstore.orm import conversions, mysql, times
from qstore.orm.functions import Sql, define
from qstore.orm.surroundings import compared_sides, stored_type

# SQLite's `datetime` rounds to milliseconds, and takes 30 February, a number or "now". So it gets checked parts of the
# text `t`: its minute `m`, its seconds `s` and its zone `z`. With LIMIT, each part is computed once.
_OFFSET_WITH_COLON = """CASE WHEN z = 'Z' OR z = '' THEN '' WHEN z GLOB '[-+][0-9][0-9]:[0-9][0-9]' THEN z
    WHEN z GLOB '[-+][0-9][0-9]' THEN z || ':00' WHEN length(z) = 5 THEN substr(z, 1, 3) || ':' || substr(z, 4) END"""
_WITH_ZONE = "SELECT t, ltrim(substr(t, 17), '0123456789:.') AS z FROM (SELECT json_extract(<0>, <1>) AS t) LIMIT 1"
_PARTS = f"""SELECT substr(replace(t, 'T', ' ') || ' 00:00', 1, 16) AS m,
    substr(t, 17, max(length(t) - 16 - length(z), 0)) AS s, z FROM ({_WITH_ZONE}) LIMIT 1"""  # noqa: S608  constants
_ON_SQLITE = f"""SELECT nullif(max(datetime(m || substr(s, 1, 3) || {_OFFSET_WITH_COLON}), '0001'), '0001')
        || '.' || substr(substr(s, 5) || '000000', 1, 6)
    FROM ({_PARTS}) WHERE datetime(m, '+0 days') = m || ':00'
    AND (s = '' OR s || '.0' GLOB ':[0-5][0-9].[0-9]*' AND substr(s, 5) NOT GLOB '*[:.]*')"""  # noqa: S608  constants

# On the servers, a cast fails at an impossible date. So a regular expression has the whole calendar.
_YEAR = "[1-9][0-9]{3}|0[1-9][0-9]{2}|00[1-9][0-9]|000[1-9]"
_FOURTH = "(?:0[48]|[2468][048]|[13579][26])"
_IN_EACH_YEAR = "(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30)|(?:0[13578]|1[02])-31"
_DAY = f"(?:(?:{_YEAR})-(?:{_IN_EACH_YEAR})|(?:[0-9]{{2}}{_FOURTH}|{_FOURTH}00)-02-29)"
_TIME = "[T ](?:[01][0-9]|2[0-3]):[0-5][0-9](?::[0-5][0-9](?:[.][0-9]{1,6})?)?"
_OFFSET = "[-+](?:0[0-9]|1[0-4])(?::?[0-5][0-9])?"


# A lookahead would make PostgreSQL several times slower. The last match ends at the text's zone, or at the added Z.
_MICROSECONDS = r"regexp_replace(<3>, '([.][0-9]{6})[0-9]+', '\1')"
_VALID = f"substring({_MICROSECONDS} FROM '^{_DAY}(?:{_TIME}(?:Z|{_OFFSET})?)?$')"
_INSTANT = f"CAST(substring({_VALID} || 'Z' FROM '^.{{10}}[^-+Z]*(?:Z|[-+][^Z]*)') AS timestamptz)"
# An offset can move a time beyond the years that Python has.
_BEFORE = "'0001-12-31 23:59:59.999999Z BC'"
_BEHIND = "'10000-01-01Z'"
_ON_POSTGRESQL = f"nullif(nullif(least(greatest({_INSTANT}, {_BEFORE}), {_BEHIND}), {_BEFORE}), {_BEHIND})"

# `convert_tz` would leave a time before 1970 as it is. So the offset is subtracted, as a number such as -53000.
_TEXT = mysql.exact("json_unquote(json_extract(<2>, <1>))")
_END = "$(?![[:space:]])"
_BEYOND_PYTHON = "0001-01-01[^+]*[+](?:0[1-9]|1)|9999-12-31[^-]*-(?:0[1-9]|1)"
_REST = f"(?:(?<=[.][0-9]{{6}})[0-9]+)?(?:Z|{_OFFSET})?{_END}"
_LOCAL = f"regexp_substr({_TEXT}, '^(?!{_BEYOND_PYTHON}){_DAY}(?:{_END}|{_TIME}(?={_REST}))')"
_OFFSET_ON_MYSQL = f"replace(regexp_substr(concat(substr({_TEXT}, 17), '+00'), '{_OFFSET}'), ':', '')"
_ON_MYSQL = f"""CASE WHEN <0> IS NOT NULL THEN subtime(CAST(/*M! nullif( */ {_LOCAL} /*M! , '') */ AS DATETIME(6)),
    CAST(rpad({_OFFSET_ON_MYSQL}, 7, '0') AS SIGNED)) END"""

_from_text = define(times.Instant(), _ON_SQLITE, _ON_POSTGRESQL, _ON_MYSQL)
"""The arguments are those of `conversions.Field`."""


class FieldAsTime(times.Time):
    """The result of `as_datetime`."""

    inherit_cache = True


@compiles(FieldAsTime)
def _compile(element: FieldAsTime, compiler: SQLCompiler, **options: Any) -> str:
    """A stored date must stay that date in `func.date`. PostgreSQL would read its midnight in the session's zone."""
    for sides in compared_sides():
        time, other = map(times.without_conversions, sides)
        if isinstance(time, FieldAsTime) and isinstance(stored_type(other.type, compiler.dialect), sa.Date):
            raise InvalidInput(
                "field", "cannot be compared as a time with a Date. Write func.date(field.as_datetime())"
            )
    sql = times.compile_time(element, compiler, **options)
    return f"({sql} AT TIME ZONE 'UTC')" if compiler.dialect.name == "postgresql" and _is_argument_of_date() else sql


def _is_argument_of_date() -> bool:
    _, *above = (ancestor.element for ancestor in ancestors())
    parent = next(
        (element for element in above if not is_wrapper(element) and not isinstance(element, sa.ClauseList)), None
    )
    return isinstance(parent, sa.Function) and parent.name.lower() == "date"


def as_datetime(value: Sql) -> Sql:
    """Return a time, or the start of a day. A text without an offset is in UTC."""
    return FieldAsTime(_from_text(*conversions.field_as_written(value)))
