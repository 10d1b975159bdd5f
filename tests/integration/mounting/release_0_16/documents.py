"""Parses stored text as JSON in a query. No stored text makes `document` fail."""

from collections.abc import Callable
from functools import reduce
from typing import Any, Literal

from sqlalchemy import BinaryExpression, Grouping, Label, Text, TypeCoerce, case, literal_column
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.types import NullType

from qstore.orm.functions import Function, Sql, define
from tests.integration.mounting.release_0_16 import mysql

_DEEPEST = 24
_HEX = "[0-9a-fA-F]"
_ESCAPE = rf'\\["/bfnrt]|\\u(?![dD][89a-fA-F]){_HEX}{{4}}|\\u[dD][89abAB]{_HEX}{{2}}\\u[dD][c-fC-F]{_HEX}{{2}}'
_STRING = rf'"(?:[^"\\\x01-\x1f]|{_ESCAPE})*"'
# The 0 comes last, because SQLAlchemy's `text` would take `(?:0` for a parameter.
NUMBER = r"-?(?:[1-9][0-9]*|0)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]{1,3})?"
_SCALAR = f"{NUMBER}|true|false|null"
_FIELD = f"{_STRING}:(?:{_STRING}|{_SCALAR})"
_OBJECT = f"[{{](?:{_FIELD}(?:,{_FIELD})*)?[}}]"
_USUAL = f"^(?:{_OBJECT}|[{{](?:{_FIELD},)*{_STRING}:{_OBJECT}(?:,{_FIELD})*[}}])$"
_INNERMOST = r"\[(?:[\x01\x02](?:,[\x01\x02])*)?\]|[{](?:\x01:[\x01\x02](?:,\x01:[\x01\x02])*)?[}]"
_WITHOUT_NUL = r"replace(replace(<0>, '\\', '\u005c'), '\u0000', '\ufffd')"


def since_16(newer: str, older: str) -> Callable[[SQLCompiler], str]:
    """Choose SQL by the version of PostgreSQL. Before version 16, no function tests whether a text is valid input."""
    return lambda compiler: newer if (compiler.dialect.server_version_info or ()) >= (16,) else older


def _matches_grammar() -> str:
    """Return a condition for valid JSON that needs only regular expressions.

    They replace each innermost value with a marker character, and the text is valid if a single marker remains.
    """
    steps = [(_STRING, "chr(1)"), (_SCALAR, "chr(2)"), (r"[ \t\r\n]", "''"), *[(_INNERMOST, "chr(2)")] * _DEEPEST]
    start = f"translate({_WITHOUT_NUL}, chr(1) || chr(2), '??')"
    reduced = reduce(lambda text, step: f"regexp_replace({text}, '{step[0]}', {step[1]}, 'g')", steps, start)
    return f"{_WITHOUT_NUL} ~ '{_USUAL}' OR (<0> !~ '[\\x01\\x02]' AND {reduced} IN (chr(1), chr(2)))"


_JSONB = f"CASE WHEN pg_input_is_valid({_WITHOUT_NUL}, 'jsonb') THEN CAST({_WITHOUT_NUL} AS jsonb) END"
_JSONB_BEFORE_16 = f"CASE WHEN {_matches_grammar()} THEN CAST({_WITHOUT_NUL} AS jsonb) END"

document = define(
    NullType(), "CASE WHEN json_valid(<0>) THEN <0> END", since_16(_JSONB, _JSONB_BEFORE_16), mysql.document("<0>")
)
"""Parses a text as JSON, or gives NULL."""

# PostgreSQL's type json builds no tree, and so is quicker than jsonb. But its operators fail at some `\u` escapes.
_IF_ESCAPED = rf"CASE WHEN strpos(<0>, '\u') > 0 THEN CAST({_JSONB} AS json)"

_quick = define(NullType(), f"{_IF_ESCAPED} WHEN <0> IS JSON THEN CAST(<0> AS json) END")
_unchecked = define(NullType(), "<0>", f"{_IF_ESCAPED} ELSE CAST(<0> AS json) END")

_string = define(NullType(), "json_quote(<0>)", "to_jsonb(<0>)")
_quick_string = define(NullType(), "json_quote(<0>)", "to_json(<0>)")

_Stored: Any = define(NullType(), "<0>")
"""The `document` of a stored text. Its further arguments are its other forms, for `in_form`."""

type Form = Literal["quick", "unchecked"]
"""`quick` is only for PostgreSQL 16 and later. `unchecked` fails unless the text is valid JSON."""


def stored_json(text: Sql, payload_type: Sql | None = None, *, only_if: Sql | None = None) -> Sql:
    """Return the JSON in a stored text, or NULL. If `payload_type` is `text`, the text becomes a JSON string.

    `only_if`: the condition without which the text must not be read.
    """

    def parsed(parse: Function, quote: Function) -> Sql:
        if payload_type is None:
            return parse(text)
        is_json = literal_column("'json'", Text)
        is_text = literal_column("'text'", Text)
        return case((is_json, parse(text)), (is_text, quote(text)), value=payload_type)

    checked = [parsed(document, _string), parsed(_quick, _quick_string)]
    if only_if is not None:
        checked = [case((only_if, form)) for form in checked]
    json: Sql = _Stored(*checked, parsed(_unchecked, _quick_string))
    return json


def in_form(json: object, form: Form) -> Sql | None:
    """Return a `stored_json`, or a value in it, in another form. None for other JSON, such as a subquery's column."""
    match json:
        case BinaryExpression():
            parent = in_form(json.left, form)
            return None if parent is None else BinaryExpression(parent, json.right, json.operator, type_=json.type)
        case Label() | Grouping():
            return in_form(json.element, form)
        case TypeCoerce():
            return in_form(json.clause, form)
        case _Stored():
            _, quick, unchecked = json.clauses
            chosen: Sql = quick if form == "quick" else unchecked
            return chosen
    return None
