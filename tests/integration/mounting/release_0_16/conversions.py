"""Converts a value in JSON to a text or a number in a query. A missing or unsuitable value gives NULL.

No database keeps the result of an expression for its next use in the same row. So each conversion validates the
document only once. SQLite and PostgreSQL 16 or later then read a value of the usual type from the unchecked text.
"""

from typing import NamedTuple

from sqlalchemy import BigInteger, BinaryExpression, Double, Text, cast, literal
from sqlalchemy.types import NullType

from qstore.orm.functions import Function, Sql, define
from tests.integration.mounting.release_0_16 import mysql
from tests.integration.mounting.release_0_16.documents import NUMBER, in_form, since_16

_HIGHEST = 2**63 - 1


def _up_to(highest: int) -> str:
    """Return a regular expression for the integers from 1 to `highest`, which begins with 9."""
    digits = str(highest)
    patterns = [f"[1-9][0-9]{{0,{len(digits) - 2}}}", digits]
    for place, digit in enumerate(digits):
        if digit != "0":
            lower = f"[{0 if place else 1}-{int(digit) - 1}]"
            patterns.append(f"{digits[:place]}{lower}[0-9]{{{len(digits) - place - 1}}}")
    return "|".join(patterns)


# The 0 comes last, because SQLAlchemy's `text` would take `(?:0` for a parameter.
_INTEGER = f"-?({_up_to(_HIGHEST)})|{-_HIGHEST - 1}|0"
_NUMBER_ON_MYSQL = "-?([1-9][0-9]{0,307}|0)([.][0-9]+)?([eE](-[0-9]{1,3}|[+]?([0-2]?[0-9]{1,2}|30[0-7])))?"


def _below(value: str, limit: str, least: str = "least", greatest: str = "greatest") -> str:
    """Return SQL for a number if its size is below a limit, or else for NULL. The number is computed once."""
    return f"nullif(nullif({least}({greatest}({value}, -{limit}), {limit}), {limit}), -{limit})"


# The arguments of these three functions are those of `Field`.
_ON_SQLITE = "json_extract(<2>, <1>)"
_ON_MYSQL = "json_extract(<0>, <1>)"
_MATCH_ON_MYSQL = f"json_unquote({_ON_MYSQL})"

_text = define(
    Text(),
    "CASE coalesce(json_type(<0>, <1>), 'null') WHEN 'null' THEN NULL WHEN 'true' THEN 'true' WHEN 'false' THEN 'false'"
    f" ELSE CAST({_ON_SQLITE} AS TEXT) END",
    "<3>",
    mysql.exact(f"json_unquote({mysql.if_matches(_ON_MYSQL, '(?s)(?!null$).*')})"),
)

_IF_INTEGER = f"""(SELECT CASE WHEN CAST(CAST(v AS INTEGER) AS TEXT) = v THEN CAST(v AS INTEGER) END
    FROM (SELECT CAST({_ON_SQLITE} AS TEXT) AS v))"""
_integer = define(
    BigInteger(),
    # A cast turns a longer integer into the highest or the lowest one.
    f"""CASE json_type(<0>, <1>) WHEN 'text' THEN {_IF_INTEGER} WHEN 'integer' THEN
        coalesce(nullif(nullif(CAST({_ON_SQLITE} AS INTEGER), {_HIGHEST}), {-_HIGHEST - 1}), {_IF_INTEGER}) END""",
    f"CAST(substring(<3> FROM '^({_INTEGER})$') AS bigint)",
    f"CAST({mysql.if_matches(_MATCH_ON_MYSQL, _INTEGER)} AS SIGNED)",
)

_IF_NUMBER = f"""(SELECT CASE WHEN json_valid(v) THEN CASE WHEN json_type(v) IN ('integer', 'real') THEN v END END
    FROM (SELECT {_ON_SQLITE} AS v))"""
_REAL = f"""CAST(CASE json_type(<0>, <1>)
    WHEN 'integer' THEN {_ON_SQLITE} WHEN 'real' THEN {_ON_SQLITE} WHEN 'text' THEN {_IF_NUMBER} END AS REAL)"""
_NUMERIC = f"CAST(substring(<3> FROM '^{NUMBER}$') AS numeric)"
_number = define(
    NullType(),
    _below(_REAL, "1e308", "min", "max"),
    f"trim_scale(round({_below(_NUMERIC, '1e308')}, 307))",
    f"CAST({mysql.if_matches(_MATCH_ON_MYSQL, _NUMBER_ON_MYSQL)} AS DOUBLE)",
)

_rounded = define(
    NullType(),
    _below("round(<0>, <2>)", "CAST('1e' || <1> AS REAL)", "min", "max"),
    _below("round(<0>, CAST(<2> AS integer))", "(10.0 ^ CAST(<1> AS integer))"),
    "CASE WHEN abs(round(<0>, <2>)) < pow(10, <1>) THEN round(CAST(<0> AS DECIMAL(65, 30)), <2>) END",
)
"""Rounds a number, or gives NULL if it is too large. Arguments: the number, its digits before and after the point."""


def _shortcut(result: Text | BigInteger | Double[float], is_usual: str, usual: str) -> Function:
    """Define a function with the arguments: the general conversion, and the value in the forms of `in_form`."""
    quick = f"CASE {is_usual} WHEN true THEN {usual} WHEN false THEN <0> END"
    return define(result, "<0>", since_16(quick, "<0>"))


_SOURCE = "CAST(<1> AS text)"
_quick_text = _shortcut(Text(), f"starts_with({_SOURCE}, '\"')", "<2> #>> '{}'")
_quick_integer = _shortcut(BigInteger(), f"pg_input_is_valid({_SOURCE}, 'bigint')", "CAST(CAST(<2> AS text) AS bigint)")
# A number that fits into float4 is far from the limits of float8.
_quick_float = _shortcut(Double(), f"pg_input_is_valid({_SOURCE}, 'float4')", "CAST(CAST(<2> AS text) AS float8)")

_text_on_postgresql = define(Text(), "<0> #>> '{}'")
_quick_source = define(Text(), "<0>", since_16("<1> #>> '{}'", "<0>"))
"""As its first argument, but on PostgreSQL with a number as it is written."""


class Field(NamedTuple):
    """A value in JSON. `text` is the value as a text on PostgreSQL."""

    parent: Sql
    path: Sql
    unchecked_parent: Sql
    text: Sql


def as_text(value: Sql) -> Sql:
    """Return a string as it is, and any other value as its JSON."""
    return _with_shortcut(_quick_text, _text(*_field(value)), value)


def as_integer(value: Sql) -> Sql:
    """Return an integer of at most 64 bits, also if it is stored as a text."""
    return _with_shortcut(_quick_integer, _integer(*_field(value)), value)


def as_float(value: Sql) -> Sql:
    """Return a number below 1e308, also if it is stored as a text."""
    return _with_shortcut(_quick_float, cast(_as_number(value), Double), value)


def as_rounded(value: Sql, precision: int, scale: int) -> Sql:
    """Return a number that has at most `precision` digits when it is rounded to `scale` digits after the point."""
    return _rounded(_as_number(value), precision - scale, scale)


def _as_number(value: Sql) -> Sql:
    field = _field(value)
    quick = in_form(value, "quick")
    if quick is not None:
        field = field._replace(text=_quick_source(field.text, quick))
    return _number(*field)


def _field(value: Sql) -> Field:
    parent, path = (value.left, value.right) if isinstance(value, BinaryExpression) else (value, literal("$"))
    unchecked = in_form(parent, "unchecked")
    return Field(parent, path, parent if unchecked is None else unchecked, _text_on_postgresql(value))


def _with_shortcut(shortcut: Function, general: Sql, value: Sql) -> Sql:
    quick = in_form(value, "quick")
    return general if quick is None else shortcut(general, quick, in_form(value, "unchecked"))
