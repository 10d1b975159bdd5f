"""Parses stored text as JSON in a query. No stored text makes `document` fail."""

from collections.abc import Callable
from functools import reduce
from typing import Any, Literal

from sqlalchemy import BinaryExpression, BindParameter, ColumnClause, FromClause, Grouping, Label, TypeCoerce, case
from sqlalchemy.sql import operators
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.types import NullType

from qstore.orm import mysql
from qstore.orm.functions import Function, Sql, define
from qstore.orm.paths import InlineSubscript, Subscript, is_subscript

_DEEPEST = 24
_HEX = "[0-9a-fA-F]"
_ESCAPE = rf'\\["/bfnrt]|\\u(?![dD][89a-fA-F]){_HEX}{{4}}|\\u[dD][89abAB]{_HEX}{{2}}\\u[dD][c-fC-F]{_HEX}{{2}}'
_STRING = rf'"(?:[^"\\\x01-\x1f]|{_ESCAPE})*"'
_ANY_STRING = r'"(?:[^"\\]|\\.)*"'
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


def _has_digits(count: int) -> str:
    """Return a condition for JSON with a number that has so many digits in a row."""
    zeros = f"translate(regexp_replace(<0>, '{_ANY_STRING}', '', 'g'), '123456789', '000000000')"
    return f"octet_length(<0>) >= {count} AND strpos({zeros}, repeat('0', {count})) > 0"


# The type jsonb refuses half a surrogate pair, and a number with more than 16,383 digits after the point.
_HALF_A_PAIR = r"\\u[dD][89abAB]..(?!\\u[dD][c-fC-F])|(?<!\\u[dD][89abAB]..)\\u[dD][c-fC-F]"
_LONG_EXPONENT = "[0-9][eE][-+]?0*[1-9][0-9]{4}"
_AS_JSONB = f"CAST({_WITHOUT_NUL} AS jsonb)"
_JSONB = f"CASE WHEN pg_input_is_valid({_WITHOUT_NUL}, 'jsonb') THEN {_AS_JSONB} END"
_IMMUTABLE_JSONB = f"""CASE WHEN <0> IS NOT JSON OR {_has_digits(6_000)} THEN NULL
    WHEN <0> ~ '\\\\u[dD]|{_LONG_EXPONENT}' AND ({_WITHOUT_NUL} ~ '{_HALF_A_PAIR}'
        OR regexp_replace(<0>, '{_ANY_STRING}', '', 'g') ~ '{_LONG_EXPONENT}') THEN NULL
    ELSE {_AS_JSONB} END"""
_JSONB_BEFORE_16 = f"CASE WHEN {_has_digits(15_000)} THEN NULL WHEN {_matches_grammar()} THEN {_AS_JSONB} END"

_ON_SQLITE = "CASE WHEN json_valid(<0>) THEN <0> END"

document = define(NullType(), _ON_SQLITE, since_16(_JSONB, _JSONB_BEFORE_16), mysql.document("<0>"))
"""Parses a text as JSON, or gives NULL. The stored views contain this SQL."""

_JSONB_IF_USUAL = f"CASE WHEN pg_input_is_valid(<0>, 'jsonb') THEN CAST(<0> AS jsonb) ELSE {_JSONB} END"
document_in_query = define(NullType(), _ON_SQLITE, since_16(_JSONB_IF_USUAL, _JSONB_BEFORE_16), mysql.document("<0>"))
"""As `document`, but PostgreSQL copies the text only if that has a NUL."""

# An index takes only immutable functions. That excludes `pg_input_is_valid`, `to_json` and `to_jsonb`.
_indexable = define(NullType(), _ON_SQLITE, since_16(_IMMUTABLE_JSONB, _JSONB_BEFORE_16), mysql.document("<0>"))
_string = define(NullType(), "json_quote(<0>)", "jsonb_object(ARRAY['v', <0>]) -> 'v'")
_quick_string = define(NullType(), "json_quote(<0>)", "json_object(ARRAY['v', <0>]) -> 'v'")

# PostgreSQL's type json builds no tree, and so is quicker than jsonb. But its operators fail at some `\u` escapes.
# The search for a single character is quicker.
_IF_ESCAPED = rf"CASE WHEN strpos(<0>, '\') > 0 AND strpos(<0>, '\u') > 0 THEN CAST({_IMMUTABLE_JSONB} AS json)"

_quick = define(NullType(), f"{_IF_ESCAPED} WHEN <0> IS JSON THEN CAST(<0> AS json) END")
_unchecked = define(NullType(), "<0>", f"{_IF_ESCAPED} ELSE CAST(<0> AS json) END")

_by_type = define(NullType(), "CASE <0> WHEN 'json' THEN <1> WHEN 'text' THEN <2> END")

_Stored: Any = define(NullType(), "<0>")
"""The `document` of a stored text. Its further arguments are its other forms, for `in_form`, and its source."""

SOURCE = "qstore_source"
"""The name of a subquery's column with the stored text from which its column `arguments` was read."""

type Form = Literal["indexable", "quick", "unchecked", "source"]
"""`quick` is only for PostgreSQL 16 and later. `unchecked` fails unless the text is valid JSON. `source` is only for
SQLite, and also fails for a text payload.
"""


def stored_json(
    text: Sql, payload_type: Sql | None = None, *, only_if: Sql | None = None, source: Sql | None = None
) -> Sql:
    """Return the JSON in a stored text, or NULL. If `payload_type` is `text`, the text becomes a JSON string.

    `only_if`: the condition without which the text must not be read. `source`: what can be searched without it.
    """

    def parsed(parse: Function, quote: Function) -> Sql:
        return parse(text) if payload_type is None else _by_type(payload_type, parse(text), quote(text))

    checked = [parsed(document_in_query, _string), parsed(_indexable, _string), parsed(_quick, _quick_string)]
    if only_if is not None:
        checked = [case((only_if, form)) for form in checked]
    json: Sql = _Stored(*checked, parsed(_unchecked, _quick_string), text if source is None else source)
    return json


def in_form(json: object, form: Form) -> Sql | None:
    """Return a `stored_json`, or a value in it, in another form. None for other JSON, such as a subquery's column."""
    match _unwrapped(json):
        case BinaryExpression() as value:
            parent = in_form(value.left, form)
            return None if parent is None else BinaryExpression(parent, value.right, value.operator, type_=value.type)
        case _Stored() as stored:
            _, indexable, quick, unchecked, source = stored.clauses
            chosen: Sql = {"indexable": indexable, "quick": quick, "unchecked": unchecked, "source": source}[form]
            return chosen
    return None


def path_of(json: object) -> tuple[Subscript, ...] | None:
    """Return the subscripts that lead from a `stored_json` to a value. None for other JSON, or a computed path."""
    match _unwrapped(json):
        case BinaryExpression(left=parent, right=InlineSubscript() | BindParameter(unique=True) as last):
            path = path_of(parent)
            return (*path, last.value) if path is not None and is_subscript(last.value) else None
        case _Stored():
            return ()
    return None


def source_of(json: object) -> Sql | None:
    """Return the stored text from which JSON, or a value in it, is read. None if that text is unknown."""
    match _unwrapped(json):
        case BinaryExpression(operator=operators.json_getitem_op | operators.json_path_getitem_op) as value:
            return source_of(value.left)
        case _Stored() as stored:
            source: Sql = stored.clauses.clauses[-1]
            return source
        case ColumnClause(name="arguments", table=FromClause() as subquery):
            column: Sql | None = subquery.c.get(SOURCE)
            return column
    return None


def _unwrapped(json: object) -> object:
    """Return an expression without its labels, parentheses and changes of the Python type."""
    match json:
        case Label() | Grouping():
            return _unwrapped(json.element)
        case TypeCoerce():
            return _unwrapped(json.clause)
    return json
