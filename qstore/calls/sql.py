"""SQL functions that have the same meaning on SQLite and PostgreSQL. No stored text makes them fail."""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from typing import Any

from sqlalchemy import BigInteger, Boolean, ColumnElement, Double, Text
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.functions import FunctionElement
from sqlalchemy.types import NullType, TypeEngine

from qstore.backends.sql import SERVER_NOW
from qstore.queues import states

Function = Callable[..., ColumnElement[Any]]

LAST_SECOND = 253_402_300_799
"""The end of the year 9999, and of `datetime`."""


def _function(result: TypeEngine[Any], sqlite: str, postgresql: str | Callable[[SQLCompiler], str]) -> Function:
    """Define a function by its SQL, in which `<0>` is the first argument. Only the arguments that it names are used."""

    class Defined(FunctionElement[Any]):
        type, inherit_cache, name = result, True, "value"

    def render(element: Defined, compiler: SQLCompiler, **options: Any) -> str:
        sql = postgresql if compiler.dialect.name == "postgresql" else sqlite
        text = sql if isinstance(sql, str) else sql(compiler)
        for number, argument in enumerate(element.clauses):
            if f"<{number}>" in text:
                text = text.replace(f"<{number}>", compiler.process(argument, **options))
        return f"({text})"

    compiles(Defined)(render)
    return Defined


by_dialect = _function(NullType(), "<0>", "<1>")
"""Compiles to its first argument on SQLite, and to its second argument on PostgreSQL."""

now = _function(Double(), "(julianday('now') - 2440587.5) * 86400", f"SELECT {SERVER_NOW}")
contains = _function(Boolean(), "instr(<0>, <1>) > 0", "strpos(<0>, <1>) > 0")
least = _function(Double(), "min(<0>, <1>)", "least(<0>, <1>)")
greatest = _function(Double(), "max(<0>, <1>)", "greatest(<0>, <1>)")
undecoded = _function(NullType(), "CAST(<0> AS BLOB)", "<0>")
"""Fetches a text as bytes on SQLite, where another program can store a text that is not UTF-8."""

_IN_TRANSPORT = states.in_transport("<0>", "<1>", "<2>")
_IN_LOCALQUEUE = states.in_localqueue("<0>", "<1>", "<2>", "<3>", "<4>")
_ATTEMPTS = states.attempts("<0>", "<1>")
state_in_transport = _function(Text(), _IN_TRANSPORT, _IN_TRANSPORT)
state_in_localqueue = _function(Text(), _IN_LOCALQUEUE, _IN_LOCALQUEUE)
attempts_in_transport = _function(BigInteger(), _ATTEMPTS, _ATTEMPTS)
"""These three functions take the same arguments as their counterparts in `queues/states.py`."""

epoch = _function(
    Double(),
    "strftime('%s', substr(<0>, 1, 19)) + CAST(substr(<0>, 20) AS REAL)",
    "date_part('epoch', <0>)",
)
instant = _function(
    NullType(),
    "SELECT datetime(n / 1000000, 'unixepoch') || '.' || substr(1000000 + n % 1000000, 2)"
    " FROM (SELECT CAST(round((<0>) * 1000000) AS INTEGER) AS n)",
    "to_timestamp(<0>)",
)
"""Converts epoch seconds to the form in which SQLAlchemy stores a datetime."""

_DEEPEST = 24
_HEX = "[0-9a-fA-F]"
_ESCAPE = rf'\\["/bfnrt]|\\u(?![dD][89a-fA-F]){_HEX}{{4}}|\\u[dD][89abAB]{_HEX}{{2}}\\u[dD][c-fC-F]{_HEX}{{2}}'
_STRING = rf'"(?:[^"\\\x01-\x1f]|{_ESCAPE})*"'
_NUMBER = r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]{1,3})?"
_SCALAR = f"{_NUMBER}|true|false|null"
_FIELD = f"{_STRING}:(?:{_STRING}|{_SCALAR})"
_OBJECT = f"[{{](?:{_FIELD}(?:,{_FIELD})*)?[}}]"
_USUAL = f"^(?:{_OBJECT}|[{{](?:{_FIELD},)*{_STRING}:{_OBJECT}(?:,{_FIELD})*[}}])$"
_INNERMOST = r"\[(?:[\x01\x02](?:,[\x01\x02])*)?\]|[{](?:\x01:[\x01\x02](?:,\x01:[\x01\x02])*)?[}]"
_WITHOUT_NUL = r"replace(replace(<0>, '\\', '\u005c'), '\u0000', '\ufffd')"


def _as_jsonb(compiler: SQLCompiler) -> str:
    """Return the PostgreSQL expression that casts a text to jsonb, or gives NULL if the text is not valid JSON.

    Before version 16, no function tests a text. So regular expressions replace each innermost value with a marker
    character, and the text is valid if a single marker remains.
    """
    if (compiler.dialect.server_version_info or ()) >= (16,):
        is_valid = f"pg_input_is_valid({_WITHOUT_NUL}, 'jsonb')"
    else:
        steps = [(_STRING, "chr(1)"), (_SCALAR, "chr(2)"), (r"[ \t\r\n]", "''"), *[(_INNERMOST, "chr(2)")] * _DEEPEST]
        start = f"translate({_WITHOUT_NUL}, chr(1) || chr(2), '??')"
        reduced = reduce(lambda text, step: f"regexp_replace({text}, '{step[0]}', {step[1]}, 'g')", steps, start)
        is_valid = f"{_WITHOUT_NUL} ~ '{_USUAL}' OR (<0> !~ '[\\x01\\x02]' AND {reduced} = chr(2))"
    return f"CASE WHEN {is_valid} THEN CAST({_WITHOUT_NUL} AS jsonb) END"


document = _function(NullType(), "CASE WHEN json_valid(<0>) THEN <0> END", _as_jsonb)
"""Parses a text as JSON, or gives NULL. The functions below read a field of a message from its result."""

task_in = _function(
    Text(),
    "CASE json_type(<0>, '$.kind') WHEN 'text' THEN json_extract(<0>, '$.kind') END",
    """jsonb_path_query_first(<0>, 'strict $.kind ? (@.type() == "string")', '{}', true) #>> '{}'""",
)
arguments_in = _function(
    NullType(),
    "CASE json_type(<0>, '$.data') WHEN 'object' THEN json_extract(<0>, '$.data') ELSE '{}' END",
    """coalesce(jsonb_path_query_first(<0>, 'strict $.data ? (@.type() == "object")', '{}', true), '{}')""",
)


def _time_in(field: str) -> Function:
    path = f"strict $.{field} ? (@ >= 0 && @ <= {LAST_SECOND})"
    return _function(
        Double(),
        f"SELECT v FROM (SELECT json_extract(<0>, '$.{field}') AS v) WHERE v BETWEEN 0 AND {LAST_SECOND}",
        f"CAST(jsonb_path_query_first(<0>, '{path}', '{{}}', true) AS float8)",
    )


sent_at_in, started_at_in = _time_in("sent_at"), _time_in("started_at")

text_at = _function(
    Text(),
    "CASE json_type(<0>, <1>) WHEN 'true' THEN 'true' WHEN 'false' THEN 'false'"
    " ELSE CAST(json_extract(<0>, <1>) AS TEXT) END",
    "<2>",
)
"""A value in JSON as text. The arguments: the JSON, the path, and SQLAlchemy's own `as_string()`."""

as_integer = _function(
    BigInteger(),
    "SELECT CAST(v AS INTEGER) FROM (SELECT <0> AS v) WHERE CAST(CAST(v AS INTEGER) AS TEXT) = v",
    "CASE WHEN <0> ~ '^(0|-?[1-9][0-9]{0,18})$' THEN"
    f" CASE WHEN CAST(<0> AS numeric) BETWEEN {-(2**63)} AND {2**63 - 1} THEN CAST(<0> AS bigint) END END",
)
as_number = _function(
    NullType(),
    "SELECT CAST(v AS REAL) FROM (SELECT <0> AS v)"
    " WHERE CASE WHEN json_valid(v) THEN json_type(v) IN ('integer', 'real') AND abs(CAST(v AS REAL)) < 1e308 END",
    f"CASE WHEN <0> ~ '^{_NUMBER}$' THEN"
    " CASE WHEN abs(CAST(<0> AS numeric)) < 1e308 THEN round(CAST(<0> AS numeric), 307) END END",
)
rounded = _function(
    NullType(),
    "SELECT round(v, <2>) FROM (SELECT <0> AS v) WHERE abs(round(v, <2>)) < CAST('1e' || <1> AS REAL)",
    "SELECT v FROM (SELECT round(<0>, CAST(<2> AS integer)) AS v) AS r WHERE abs(v) < 10.0 ^ CAST(<1> AS integer)",
)
"""Rounds a number, or gives NULL if it is too large. Arguments: the number, its digits before and after the point."""
