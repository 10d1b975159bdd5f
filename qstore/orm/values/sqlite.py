"""The forms on SQLite, which has JSON only as a text, in which "9" > "10".

A `VALUE` is a number, a text or NULL. A list, an object and a boolean are bytes: their JSON, and `1` or `0`. Unlike
SQLite's subtype for JSON, that form survives a subquery. SQLite sorts it by value, and computes with its booleans.
"""

from collections.abc import Callable
from typing import override

from sqlalchemy import JSON
from sqlalchemy.sql import operators
from sqlalchemy.types import NullType

from qstore.errors import UndecodablePayload
from qstore.orm import conversions, utf8
from qstore.orm.documents import in_form
from qstore.orm.functions import Function, Sql, define
from qstore.orm.paths import is_field
from qstore.orm.values.database import Database
from qstore.orm.values.forms import JSON_FORMS, Form, stored_json
from qstore.orm.values.refusals import refuse_jsonb, refuse_sorting
from qstore.orm.values.usages import Usage
from qstore.serialization.decoding import decode_json

_TRUE = "x'31'"
_FALSE = "x'30'"
_LAST = "x'ff'"
"""Sorts behind each value, and equals no value."""


def _define(sql: str) -> Function:
    return define(NullType(), sql)


def _number_in(text: str) -> str:
    is_number = f"json_type({text}) IN ('integer', 'real')"
    return f"CASE WHEN json_valid({text}) THEN CASE WHEN {is_number} THEN json_extract({text}, '$') END END"


# The arguments of these functions are those of `conversions.Field`.
_TYPE = "json_type(<0>, <1>)"
_ITEM = "json_extract(<2>, <1>)"
_BOOLEANS = f"WHEN 'true' THEN {_TRUE} WHEN 'false' THEN {_FALSE}"
_QUICK_ITEM = "json_extract(<4>, <1>)"
"""As `_ITEM`, but not for a whole text. `<4>` is the shortest SQL for the parent."""


def _value_of(text: Callable[[str], str]) -> Function:
    """Define the function that turns JSON into a `VALUE`. `text` returns the SQL for a string."""
    as_bytes = f"CAST({_QUICK_ITEM} AS BLOB)"
    of_field = _define(
        f"""CASE {_TYPE} WHEN 'text' THEN {text(_QUICK_ITEM)} WHEN 'integer' THEN {_QUICK_ITEM}
        WHEN 'real' THEN {_QUICK_ITEM} {_BOOLEANS} WHEN 'array' THEN {as_bytes} WHEN 'object' THEN {as_bytes} END"""
    )
    # A whole value stays JSON where SQLite would change it: beyond 64 bits, and in older versions at a NUL.
    whole = "CAST(<4> AS BLOB)"
    of_document = _define(
        f"""CASE {_TYPE} WHEN 'object' THEN {whole} WHEN 'array' THEN {whole} WHEN 'real' THEN {_QUICK_ITEM} {_BOOLEANS}
        WHEN 'integer' THEN CASE typeof({_QUICK_ITEM}) WHEN 'integer' THEN {_QUICK_ITEM} ELSE {whole} END
        WHEN 'text' THEN CASE instr(<2>, '\\u0000') WHEN 0 THEN {text(_ITEM)} ELSE CAST(<2> AS BLOB) END END"""
    )

    def value_of(json: Sql) -> Sql:
        field = conversions.field_of(json)
        source = in_form(field.parent, "source")
        return (of_field if is_field(json) else of_document)(*field, field.parent if source is None else source)

    return value_of


def _decodable(text: str) -> str:
    """The driver fails on a text that is not UTF-8, such as half a surrogate pair. So that text becomes bytes."""
    return f"iif({utf8.has_stray_bytes(text)}, CAST('''' || {text} AS BLOB), {text})"


_value = _value_of(lambda text: text)
_fetched_json = _value_of(_decodable)
_NATIVE = "json_extract(<0>, <1>)"
_native_of_json = _define(_NATIVE)
_number_of_json = _define(
    f"""CASE {_TYPE} WHEN 'integer' THEN {_ITEM} WHEN 'real' THEN {_ITEM} WHEN 'true' THEN 1 WHEN 'false' THEN 0
    WHEN 'text' THEN {_number_in(_ITEM)} END"""
)
_with_booleans = _define(
    f"CASE {_TYPE} WHEN 'true' THEN json('true') WHEN 'false' THEN json('false') ELSE json_quote({_NATIVE}) END"
)

# The argument of these functions is a `VALUE`.
_BITS = f"WHEN {_TRUE} THEN 1 WHEN {_FALSE} THEN 0"
_WORDS = f"CASE <0> WHEN {_TRUE} THEN 'true' WHEN {_FALSE} THEN 'false' ELSE CAST(<0> AS TEXT) END"
_native = _define(f"CASE typeof(<0>) WHEN 'blob' THEN CASE <0> {_BITS} ELSE CAST(<0> AS TEXT) END ELSE <0> END")
_number = _define(
    f"CASE typeof(<0>) WHEN 'text' THEN {_number_in('<0>')} WHEN 'blob' THEN CASE <0> {_BITS} END ELSE <0> END"
)
_text = _define(_WORDS)
_truth = _define(f"<0> NOT IN (0, '', {_FALSE}, CAST('[]' AS BLOB), CAST('{{}}' AS BLOB))")
_json = _define(f"CASE typeof(<0>) WHEN 'blob' THEN json({_WORDS}) ELSE json_quote(<0>) END")
_sqlalchemy_json = _define("CASE typeof(<0>) WHEN 'blob' THEN json(CAST(<0> AS TEXT)) ELSE json_quote(<0>) END")

_boolean = _define("CASE <0> WHEN 'true' THEN 1 WHEN 'false' THEN 0 WHEN '1' THEN 1 WHEN '0' THEN 0 END")
_without_null = _define("json(nullif(<0>, 'null'))")
_or_last = _define(f"coalesce(<0>, {_LAST})")
_quoted = define(JSON(), "json_quote(<0> || '')")  # the empty text removes the subtype
_quoted_number = define(JSON(), "json_quote(<0>)")
_quoted_boolean = define(JSON(), "CASE WHEN <0> THEN 'true' WHEN NOT <0> THEN 'false' END")


class Sqlite(Database):
    """SQLite and turso."""

    accepts_value_for = frozenset(Form) - {*JSON_FORMS, Form.BOOLEAN}

    @override
    def check(self, usage: Usage) -> None:
        if usage.form is Form.JSONB:
            refuse_jsonb()
        if usage.sorters and usage.form in JSON_FORMS:
            refuse_sorting(usage.sorters)

    @override
    def from_json(self, json: Sql, usage: Usage) -> Sql:
        field = conversions.field_of(json)
        match usage.form:
            case form if form in JSON_FORMS:
                has_bits = usage.form is Form.JSON and is_field(json)
                result = _with_booleans(*field) if has_bits else json
                return _without_null(result) if usage.is_choice else result
            case Form.NUMBER:
                return _number_of_json(*field)
            case Form.TEXT if not usage.sorters:
                return conversions.as_text(json)
            case Form.VALUE | Form.KEY | Form.TRUTH | Form.BOOLEAN:
                return self.from_value(_value(json), usage)
        return _from_native(_native_of_json(*field), usage)

    @override
    def from_value(self, value: Sql, usage: Usage) -> Sql:
        match usage.form:
            case Form.VALUE | Form.KEY | Form.PRESENCE:
                return value
            case Form.ORDER:
                return _from_native(value, usage)
            case form if form in JSON_FORMS:
                json = _json(value) if usage.form is Form.JSON else _sqlalchemy_json(value)
                return _without_null(json) if usage.is_choice else json
            case Form.NUMBER:
                return _number(value)
            case Form.TEXT if not usage.sorters:
                return _text(value)
            case Form.BOOLEAN:
                return _boolean(_text(value))
            case Form.TRUTH:
                return _truth(value)
        return _from_native(_native(value), usage)

    @override
    def to_json(self, plain: Sql, form: Form | None) -> Sql:
        if form is Form.BOOLEAN:
            return _quoted_boolean(plain)
        return _quoted(plain) if form is Form.TEXT else _quoted_number(plain)

    @override
    def as_key(self, json: Sql, usage: Usage) -> Sql:
        return json

    @override
    def never_null(self, converted: Sql, form: Form) -> Sql:
        return _or_last(converted)

    @override
    def fetched(self, value: Sql, to_sql: Callable[[Sql], str]) -> str:
        """A stored field is read only once. The result still sorts by value, for ORDER BY with a label."""
        json = stored_json(value)
        if json is not None:
            return to_sql(_fetched_json(json))
        sql = to_sql(value)
        return f"iif(typeof({sql}) = 'text', {_decodable(sql)}, {sql})"


def _from_native(native: Sql, usage: Usage) -> Sql:
    """Finish a form that needs no further conversion. Rows without a value come last, unless the query says where."""
    is_ascending = usage.form is Form.ORDER and set(usage.modifiers) <= {operators.asc_op}
    is_member = usage.form is Form.MEMBER and not usage.is_choice
    return _or_last(native) if is_ascending or is_member else native


def decoded(fetched: object) -> object:
    """Return the Python value for the result of `Sqlite.fetched`. None if the stored text is not UTF-8."""
    if not isinstance(fetched, bytes):
        return fetched
    if fetched in (b"1", b"0"):
        return fetched == b"1"
    try:  # `suppress` would take a tenth of the time of a query
        return fetched[1:].decode(errors="surrogatepass") if fetched.startswith(b"'") else decode_json(0, fetched)
    except UnicodeDecodeError, UndecodablePayload:
        return None
