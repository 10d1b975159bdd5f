"""The forms on MySQL and MariaDB.

A `VALUE` is JSON. MySQL has a type for it, which most functions read as a text with quotes. MariaDB has only that text.
"""

from typing import override

from sqlalchemy import JSON
from sqlalchemy.sql import operators
from sqlalchemy.sql.elements import ExpressionClauseList
from sqlalchemy.types import NullType

from qstore.orm import conversions
from qstore.orm.functions import Sql, define
from qstore.orm.mysql import exact, if_matches
from qstore.orm.values.database import Database
from qstore.orm.values.forms import JSON_FORMS, Form
from qstore.orm.values.refusals import refuse, refuse_jsonb, refuse_parameter, refuse_sorting
from qstore.orm.values.usages import Usage

_TYPED = "json_extract(<0>, '$')"  # a whole payload is a text
_NUMBER_OR_BOOLEAN = if_matches(f"json_unquote({_TYPED})", f"{conversions.NUMBER_ON_MYSQL}|true|false")
_NUMBER = f"CAST(replace(replace({_NUMBER_OR_BOOLEAN}, 'true', '1'), 'false', '0') AS DECIMAL(65, 30))"

_SHORTEST = "regexp_replace(<0>, '(?<=[0-9])[.]0+$', '')"
"""17.0 as 17, for a comparison of texts."""

_shortest = define(JSON(), _SHORTEST)
_key = define(
    JSON(),
    f"CASE WHEN json_type(<0>) <> 'NULL' THEN {_TYPED} END",
    mariadb=f"nullif({_SHORTEST.replace('<0>', _TYPED)}, 'null')",
)
_number = define(NullType(), _NUMBER)
_float = define(NullType(), f"{_NUMBER} + 0e0")
_boolean = define(NullType(), "CASE <0> WHEN 'true' THEN 1 WHEN 'false' THEN 0 WHEN '1' THEN 1 WHEN '0' THEN 0 END")
_truth = define(
    NullType(),
    f"""CASE nullif(json_type(<0>), 'NULL') WHEN 'BOOLEAN' THEN json_unquote(<0>) = 'true'
    WHEN 'STRING' THEN char_length(json_unquote(<0>)) > 0 WHEN 'ARRAY' THEN json_length(<0>) > 0
    WHEN 'OBJECT' THEN json_length(<0>) > 0 ELSE {_NUMBER} <> 0 END""",
)
_any = define(JSON(), "any_value(<0>)")

_TO_JSON = {
    None: define(JSON(), "json_extract(json_array(<0>), '$[0]')"),
    Form.TEXT: define(JSON(), "json_quote(CONVERT(<0> USING utf8mb4))"),
    Form.NUMBER: define(JSON(), "CASE WHEN <0> = floor(<0>) THEN concat(floor(<0>)) ELSE concat(<0> + 0e0) END"),
    Form.BOOLEAN: define(JSON(), "CASE WHEN <0> THEN 'true' WHEN NOT <0> THEN 'false' END"),
}

_NO_TEXT = "_utf8mb4 x'016e756c6c01'"
"""`null` between control characters, which no ordinary text has."""
_NEVER_NULL = {
    Form.NUMBER: define(NullType(), f"coalesce(<0>, 0.{'0' * 29}1)"),
    Form.TEXT: define(NullType(), f"coalesce(<0>, {_NO_TEXT})"),
    Form.BOOLEAN: define(NullType(), "coalesce(<0>, -1)"),
    Form.MEMBER: define(NullType(), f"coalesce(<0>, {_NO_TEXT})"),
}

# IN does not compare JSON. So a member is a text: the JSON of a string, and the digits of a number.
_member = define(
    NullType(),
    exact(f"""CASE WHEN json_type(<0>) = 'STRING' THEN concat('"', json_unquote(<0>))
    WHEN json_type(<0>) IN ('INTEGER', 'UNSIGNED INTEGER', 'DOUBLE', 'DECIMAL') THEN concat({_NUMBER})
    ELSE concat({_TYPED}) END"""),
)


class Mysql(Database):
    """MySQL."""

    accepts_value_for = frozenset({*JSON_FORMS, Form.VALUE, Form.KEY, Form.NATIVE, Form.NUMBER, Form.ORDER})

    @override
    def check(self, usage: Usage) -> None:
        if usage.form is Form.PARAMETER:
            refuse_parameter()
        if usage.form is Form.JSONB:
            refuse_jsonb()
        if usage.form is Form.UNTYPED:
            refuse("on MySQL and MariaDB, a function without a type, such as lag, would return the field's JSON text")
        if usage.sorters and usage.form is not Form.NUMBER and not self._sorts_by_value(usage):
            refuse_sorting(usage.sorters)

    def _sorts_by_value(self, usage: Usage) -> bool:
        is_json = usage.form in (*JSON_FORMS, Form.KEY, Form.NATIVE)
        return is_json and {"least", "greatest"}.isdisjoint(usage.sorters)

    @override
    def from_json(self, json: Sql, usage: Usage) -> Sql:
        match usage.form:
            case Form.TEXT:
                return conversions.as_text(json)
            case Form.ARGUMENT:
                return conversions.as_text(_shortest(json))
            case Form.NUMBER:
                return _float(json) if usage.needs_float else _number(json)
            case Form.BOOLEAN:
                return _boolean(conversions.as_text(json))
            case Form.TRUTH:
                return _truth(json)
            case Form.MEMBER:
                return _member(_key(json) if usage.is_choice else json)
            case form if form in (*JSON_FORMS, Form.VALUE) and not usage.is_choice:
                return json
        return json if isinstance(json, _key) else _key(json)  # type: ignore[arg-type]  # `define` returns a class

    @override
    def to_json(self, plain: Sql, form: Form | None) -> Sql:
        return _TO_JSON[form](plain)

    @override
    def as_key(self, json: Sql, usage: Usage) -> Sql:
        """MySQL finds the expression of GROUP BY only as a whole, and not inside a conversion."""
        return _key(json) if usage.form in (Form.VALUE, Form.KEY, Form.ORDER) else _any(json)

    @override
    def never_null(self, converted: Sql, form: Form) -> Sql:
        return _NEVER_NULL[form](converted) if form in _NEVER_NULL else converted


_IS_NUMBER = "json_type(<0>) IN ('INTEGER', 'DOUBLE')"
_if_number = define(NullType(), f"CASE WHEN {_IS_NUMBER} THEN {_NUMBER} END")
_unless_number = define(NullType(), f"CASE WHEN NOT {_IS_NUMBER} THEN <1> END")
_collated = define(JSON(), exact("<0>"))
"""MariaDB refuses to mix the collation of the stores with that of an application's JSON column."""


class Mariadb(Mysql):
    """MariaDB."""

    accepts_value_for = frozenset({*JSON_FORMS, Form.VALUE, Form.KEY})

    @override
    def check(self, usage: Usage) -> None:
        if usage.form is Form.COMPARED_JSON:
            refuse("MariaDB would compare the texts of this field and of the other JSON, whose escapes can differ")
        super().check(usage)

    @override
    def _sorts_by_value(self, usage: Usage) -> bool:
        return False

    @override
    def from_json(self, json: Sql, usage: Usage) -> Sql:
        match usage.form:
            case Form.ORDER:  # no single expression sorts both numbers and texts
                number = _if_number(json)
                first_key = number.desc() if operators.desc_op in usage.modifiers else number
                second_key = _unless_number(json, conversions.as_text(json))
                return ExpressionClauseList(operators.comma_op, first_key, second_key)
            case Form.NATIVE:
                return conversions.as_text(json)
            case Form.SQLALCHEMY_JSON:
                return _collated(super().from_json(json, usage))
        return super().from_json(json, usage)

    @override
    def as_key(self, json: Sql, usage: Usage) -> Sql:
        return _key(json) if usage.form in (Form.VALUE, Form.KEY) else json
