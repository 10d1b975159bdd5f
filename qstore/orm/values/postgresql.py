"""The forms on PostgreSQL. A `VALUE` is jsonb, which PostgreSQL compares and sorts by value."""

from typing import override

from sqlalchemy import JSON
from sqlalchemy.sql import operators
from sqlalchemy.types import NullType

from qstore.orm import conversions
from qstore.orm.functions import Sql, define
from qstore.orm.values.database import Database
from qstore.orm.values.forms import JSON_FORMS, PLAIN, Form
from qstore.orm.values.refusals import refuse, refuse_parameter, refuse_sorting
from qstore.orm.values.usages import Usage

_key = define(JSON(), "nullif(<0>, 'null')")
_USUAL = "substring(<0> FROM '^(?:-?(?:[1-9][0-9]{0,29}|0)(?:[.][0-9]{1,30})?|true|false)$')"
_number = define(NullType(), f"coalesce(CAST(replace(replace({_USUAL}, 'true', '1'), 'false', '0') AS numeric), <1>)")
"""Arguments: a value's text, and `as_number`. Only the text keeps 10.0 from becoming 10, and so a float a float."""
_boolean = define(
    NullType(), "CASE <0> WHEN 'true' THEN true WHEN 'false' THEN false WHEN '1' THEN true WHEN '0' THEN false END"
)
_truth = define(NullType(), """nullif(<0>, 'null') NOT IN ('false', '0', '""', '[]', '{}')""")
_to_json = define(JSON(), "to_jsonb(<0>)")
_text_to_json = define(JSON(), "to_jsonb(CAST(<0> AS text))")


_NO_TEXT = "chr(1) || 'null' || chr(1)"
"""No ordinary text has these control characters."""
_NEVER_NULL = {
    Form.NUMBER: define(NullType(), "coalesce(<0>, 'NaN')"),
    Form.TEXT: define(NullType(), f"coalesce(<0>, {_NO_TEXT})"),
    Form.MEMBER: define(NullType(), f"coalesce(<0>, to_jsonb({_NO_TEXT}))"),
}

_WITH_NULL = (*JSON_FORMS, Form.VALUE, Form.MEMBER)


class Postgresql(Database):
    """PostgreSQL."""

    accepts_value_for = frozenset(Form) - {*PLAIN, Form.TRUTH}

    @override
    def check(self, usage: Usage) -> None:
        if usage.form is Form.PARAMETER:
            refuse_parameter()
        if {"min", "max"}.intersection(usage.sorters) and usage.form is not Form.NUMBER:
            refuse("PostgreSQL has no min or max of JSON")
        if usage.sorters and usage.form is Form.TEXT:
            refuse_sorting(usage.sorters)

    @override
    def from_json(self, json: Sql, usage: Usage) -> Sql:
        match usage.form:
            case Form.TEXT:
                return conversions.as_text(json)
            case Form.NUMBER:
                return _number(conversions.field_as_written(json).text, conversions.as_number(json))
            case Form.BOOLEAN:
                return _boolean(conversions.as_text(json))
            case Form.TRUTH:
                return _truth(json)
            case Form.ORDER:  # `null` is less than each value. As NULL, it would come before the largest one
                places_nulls = {operators.nulls_first_op, operators.nulls_last_op}.intersection(usage.modifiers)
                return _merged(json) if places_nulls else json
        return json if usage.form in _WITH_NULL and not usage.is_choice else _merged(json)

    @override
    def to_json(self, plain: Sql, form: Form | None) -> Sql:
        return _text_to_json(plain) if form is Form.TEXT else _to_json(plain)

    @override
    def as_key(self, json: Sql, usage: Usage) -> Sql:
        """After the grouping, the query can use only the expression that GROUP BY has."""
        return _key(json)

    @override
    def never_null(self, converted: Sql, form: Form) -> Sql:
        if form is Form.BOOLEAN:
            refuse("PostgreSQL has no third boolean that could stand for a missing field in the subquery of IN")
        return _NEVER_NULL[form](converted) if form in _NEVER_NULL else converted


def _merged(json: Sql) -> Sql:
    return json if isinstance(json, _key) else _key(json)  # type: ignore[arg-type]  # `define` returns a class
