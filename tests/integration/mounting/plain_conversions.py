"""The conversions of JSON values as qstore 0.15.0 wrote them. They are slow, and define the right results."""

from sqlalchemy import JSON, BigInteger, Double, Numeric, Text, cast, type_coerce
from sqlalchemy.types import NullType

from qstore.orm import mysql
from qstore.orm.documents import NUMBER
from qstore.orm.functions import define

ON_MYSQL = NUMBER.replace(r"\.", "[.]")


def _matches(text, pattern):
    return f"{text} REGEXP '^({pattern})$(?![[:space:]])'"


_text_at = define(
    Text(),
    "CASE json_type(<0>, <1>) WHEN 'true' THEN 'true' WHEN 'false' THEN 'false'"
    " ELSE CAST(json_extract(<0>, <1>) AS TEXT) END",
    "<2>",
    "CASE WHEN json_type(json_extract(<0>, <1>)) <> 'NULL'"
    f" THEN {mysql.exact('json_unquote(json_extract(<0>, <1>))')} END",
)
"""A value in JSON as text. The arguments: the JSON, the path, and SQLAlchemy's own `as_string()`."""

_as_integer = define(
    BigInteger(),
    "SELECT CAST(v AS INTEGER) FROM (SELECT <0> AS v) WHERE CAST(CAST(v AS INTEGER) AS TEXT) = v",
    "CASE WHEN <0> ~ '^(0|-?[1-9][0-9]{0,18})$' THEN"
    f" CASE WHEN CAST(<0> AS numeric) BETWEEN {-(2**63)} AND {2**63 - 1} THEN CAST(<0> AS bigint) END END",
    f"CASE WHEN {_matches('<0>', '0|-?[1-9][0-9]{0,18}')} THEN"
    f" CASE WHEN CAST(<0> AS DECIMAL(20)) BETWEEN {-(2**63)} AND {2**63 - 1} THEN CAST(<0> AS SIGNED) END END",
)
_as_number = define(
    NullType(),
    "SELECT CAST(v AS REAL) FROM (SELECT <0> AS v)"
    " WHERE CASE WHEN json_valid(v) THEN json_type(v) IN ('integer', 'real') AND abs(CAST(v AS REAL)) < 1e308 END",
    f"CASE WHEN <0> ~ '^{NUMBER}$' THEN"
    " CASE WHEN abs(CAST(<0> AS numeric)) < 1e308 THEN round(CAST(<0> AS numeric), 307) END END",
    f"CASE WHEN {_matches('<0>', ON_MYSQL)} THEN"
    " CASE WHEN abs(CAST(<0> AS DOUBLE)) < 1e308 THEN CAST(<0> AS DOUBLE) END END",
)
_rounded = define(
    NullType(),
    "SELECT round(v, <2>) FROM (SELECT <0> AS v) WHERE abs(round(v, <2>)) < CAST('1e' || <1> AS REAL)",
    "SELECT v FROM (SELECT round(<0>, CAST(<2> AS integer)) AS v) AS r WHERE abs(v) < 10.0 ^ CAST(<1> AS integer)",
    "CASE WHEN abs(round(<0>, <2>)) < pow(10, <1>) THEN round(CAST(<0> AS DECIMAL(65, 30)), <2>) END",
)
"""Rounds a number, or gives NULL if it is too large. Arguments: the number, its digits before and after the point."""


def as_string(value):
    return _text_at(value.left, value.right, JSON.Comparator(value).as_string())


def as_integer(value):
    return _as_integer(as_string(value))


def as_float(value):
    return cast(_as_number(as_string(value)), Double)


def as_numeric(value, precision, scale):
    rounded = _rounded(_as_number(as_string(value)), precision - scale, scale)
    return type_coerce(rounded, Numeric(precision, scale))
