"""Compares a field with Python values and with SQL. The other side decides the conversion."""

from collections.abc import Callable, Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import operators
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.types import NullType

from qstore.compat.sqlalchemy.ancestors import unwrapped
from qstore.orm import conversions
from qstore.orm.functions import Sql, define
from qstore.orm.surroundings import origins
from qstore.orm.values.arithmetic import Number, as_number
from qstore.orm.values.forms import Bare, BareDocument, Form, InForm, JsonComparison, as_json, form_of, stored_json
from qstore.orm.values.parameters import JsonText, is_long, is_untyped_parameter, with_type
from qstore.orm.values.refusals import refuse
from qstore.orm.values.usages import EQUALITY, ORDERING

type Operator = Callable[..., Sql]

_parsed = define(sa.JSON(), "<0>", "CAST(<0> AS jsonb)", "json_extract(<0>, '$')")
_beside_json = define(NullType(), "<0>", "to_jsonb(<0>)")

# SQLite's `json_tree` has a row for each value. Turso has no EXCEPT in a condition.
SAME_TREES = """(SELECT count(*) FROM json_tree({0}) AS qstore_a, json_tree({1}) AS qstore_b
        WHERE qstore_a.fullkey = qstore_b.fullkey AND qstore_a.atom IS qstore_b.atom
        AND (qstore_a.type = qstore_b.type OR qstore_a.atom IS NOT NULL))
    = max((SELECT count(*) FROM json_tree({0})), (SELECT count(*) FROM json_tree({1})))"""
"""SQLite's condition for two lists or objects with the same value, to be formatted with their JSON."""

_EXTRA_BACKSLASH = rb"(?<!\\)\\(?=\\u(?!00[0-7])[0-9a-fA-F]{4})"
UNESCAPED = f"json_unquote(regexp_replace(json_quote({{}}), _utf8mb4 x'{_EXTRA_BACKSLASH.hex()}', ''))"
"""JSON with its characters beyond ASCII in place of their escapes, which MariaDB's comparisons do not decode."""

_equals = define(
    sa.Boolean(),
    f"""CASE <0> = <1> WHEN 1 THEN (json_type(<2>) = 'text') = (json_type(<3>) = 'text')
    WHEN 0 THEN CASE WHEN substr(<0>, 1, 1) IN ('[', '{{') THEN {SAME_TREES.format("<2>", "<3>")} ELSE 0 END END""",
    "<0> = <1>",
    "json_extract(<4>, '$') = json_extract(<5>, '$')",
    f"""CASE WHEN <5> IS NULL THEN NULL WHEN json_type(<4>) = 'STRING' THEN json_type(<5>) = 'STRING' AND <0> = <1>
    WHEN <4> IS NOT NULL THEN json_equals({UNESCAPED.format("<4>")}, {UNESCAPED.format("<5>")}) END""",
)
"""Arguments: both sides as `NATIVE` or `MEMBER`, as `SQLALCHEMY_JSON`, and as `KEY` or `VALUE`."""

_same_values = define(sa.Boolean(), "<0> IS <1>", "<2>", "<2>")
"""SQLite can index a subquery's column for a join only if the column is unconverted. Arguments: two `VALUE`s, and the
comparison for the servers.
"""

_ORDERINGS = {
    op: define(
        sa.Boolean(),
        f"<0> {sign} <1>",
        mariadb=f"CASE WHEN json_type(<2>) IN ('INTEGER', 'DOUBLE') THEN <3> {sign} <4> ELSE <0> {sign} <1> END",
    )
    for op, sign in {operators.lt: "<", operators.le: "<=", operators.gt: ">", operators.ge: ">="}.items()
}
"""Arguments: both sides as `NATIVE`, the left one as JSON, and both as numbers."""


def as_text(field: Sql) -> Sql:
    """Return a field as a text, in the SQL that an index can have."""
    json = stored_json(field)
    return InForm(field, Form.TEXT) if json is None else conversions.as_text(json)


def json_operand(other: Any, parameter_type: JsonText) -> Sql:
    """Return a Python value or any SQL as JSON."""
    if not isinstance(other, sa.ClauseElement):
        return _parsed(sa.literal(other, parameter_type))
    if isinstance(other, sa.BindParameter) and is_untyped_parameter(other):
        return _parsed(with_type(other, parameter_type))
    return _parsed(InForm(_as_column(other), Form.JSON))


def _as_column(other: Any) -> Sql:
    column: Sql = other.scalar_subquery() if isinstance(other, sa.SelectBase) else other
    return column


def compared(field: Sql, op: Operator, other: Any) -> Sql:
    """Apply an operator such as `==` or `<` to a field and to the result of `operand`."""
    if other is None:
        return op(_nullable(field), None)
    if isinstance(other, sa.ClauseElement) and not is_untyped_parameter(other):
        return _with_sql(field, op, other)
    if isinstance(other, (list, dict)) and op in ORDERING:
        refuse("a list or an object can be compared only by ==, != and in_")
    if isinstance(other, (list, dict, sa.BindParameter)):
        return _with_json(field, op, json_operand(other, JsonText()), keeps_null=False)
    return _with_values(field, op, [other], other)


def _nullable(field: Sql) -> Sql:
    """Return SQL that is NULL for a field that is `null` or missing. A whole document is NULL only if it is broken."""
    if not all(isinstance(origin, BareDocument) for origin in origins(field)):
        return InForm(field, Form.PRESENCE)
    json = stored_json(field)
    return InForm(field, Form.VALUE) if json is None else json


def _with_values(field: Sql, op: Operator, values: Sequence[Any], *arguments: Any, **options: Any) -> Sql:
    """Apply an operator whose arguments have these values, all of one kind. An index of the conversion can serve."""
    json = stored_json(field)
    if isinstance(values[0], str):
        return op(as_text(field), *arguments, **options)
    if isinstance(values[0], bool):
        return op(InForm(field, Form.BOOLEAN) if json is None else conversions.as_boolean(json), *arguments, **options)
    if json is None or len(set(map(is_long, values))) > 1:
        return op(as_number(field), *arguments, **options)
    if not is_long(values[0]):
        return op(conversions.as_float(json), *arguments, **options)
    integer = conversions.as_integer(json)
    exact = op(integer, *arguments, **options)
    if op in (operators.eq, operators.in_op):
        return exact
    with_fraction = op(as_number(field), *arguments, **options)
    return sa.or_(integer.is_not(None) & exact, integer.is_(None) & with_fraction)


def _with_sql(field: Sql, op: Operator, other: Any) -> Sql:
    if isinstance(other, sa.CollectionAggregate):
        return _with_rows(field, op, other)
    column = _as_column(other)
    form = form_of(column)
    if form in (Form.JSON, Form.VALUE):
        return _with_json(field, op, column, keeps_null=True)
    if form is None:
        return op(InForm(field, Form.NATIVE), _beside_json(column))
    return op(_in_form(field, form), _as_parameter_for(column, form))


def _in_form(field: Sql, form: Form) -> Sql:
    if form is Form.TEXT:
        return as_text(field)
    return as_number(field) if form is Form.NUMBER else InForm(field, form)


def _as_parameter_for(other: Any, form: Form | None) -> Any:
    """A parameter has the type of its first value. PostgreSQL would round a later 2.5 to that integer."""
    return with_type(other, Number()) if isinstance(other, sa.BindParameter) and form is Form.NUMBER else other


def _with_json(field: Sql, op: Operator, other: Sql, *, keeps_null: bool) -> Sql:
    """Compare two JSON values by value. `keeps_null`: whether `null` is a value for `==` and `!=`."""
    return JsonComparison(field, other, op, sa.Boolean(), modifiers={"keeps_null": keeps_null})


@compiles(JsonComparison)
def _compile(comparison: JsonComparison, compiler: SQLCompiler, **options: Any) -> str:
    field = comparison.left
    other = comparison.right
    op = comparison.operator
    if form_of(other) is Form.JSON:
        other = _parsed(other)
    if op in _ORDERINGS:
        natives = InForm(field, Form.NATIVE), InForm(other, Form.NATIVE)
        sql = _ORDERINGS[op](*natives, as_json(field), as_number(field), as_number(other)).as_comparison(1, 2)
    elif op in EQUALITY:
        equal = _equality(field, other, keeps_null=comparison.modifiers["keeps_null"])
        sql = equal if op is operators.eq else ~equal
    else:  # such as `is_distinct_from`
        sql = op(InForm(field, Form.MEMBER), InForm(other, Form.MEMBER))
    return compiler.process(sql, **options)


def _equality(*sides: Sql, keeps_null: bool) -> Sql:
    scalar, whole = (Form.MEMBER, Form.VALUE) if keeps_null else (Form.NATIVE, Form.KEY)
    equal = _equals(*(InForm(side, form) for form in (scalar, Form.SQLALCHEMY_JSON, whole) for side in sides))
    if _is_join_with_subquery(*map(unwrapped, sides)):
        equal = _same_values(*(InForm(side, Form.VALUE) for side in sides), equal)
    comparison: Sql = equal.as_comparison(1, 2)
    return comparison


def _is_join_with_subquery(*sides: Sql) -> bool:
    are_fields = all(isinstance(side, (Bare, sa.ColumnClause)) and not isinstance(side.type, sa.JSON) for side in sides)
    return are_fields and any(isinstance(side, sa.ColumnClause) for side in sides)


def between(field: Sql, low: Any, high: Any, *, symmetric: bool = False) -> Sql:
    """Whether a field is between two results of `operand`."""
    if _kind(low) is _kind(high) is not None:
        return _with_values(field, operators.between_op, [low, high], low, high, symmetric=symmetric)
    is_inside = compared(field, operators.ge, low) & compared(field, operators.le, high)
    return is_inside | between(field, high, low) if symmetric else is_inside


def _kind(value: object) -> type | None:
    """Return `str`, `bool` or `float` for a value that one conversion can be compared with. None for any other."""
    if isinstance(value, (str, bool)):
        return str if isinstance(value, str) else bool
    return float if isinstance(value, (int, float)) else None


def among(field: Sql, op: Operator, other: Any) -> Sql:
    """Apply IN or NOT IN to a field and to the result of `operand`."""
    return _with_items(field, op, list(other)) if isinstance(other, (list, dict)) else _with_rows(field, op, other)


def _with_items(field: Sql, op: Operator, items: list[Any]) -> Sql:
    """None among the items finds `null` and a missing field."""
    kinds = list(dict.fromkeys(map(_kind, items)))
    if not items:
        return op(as_text(field), [])
    if len(kinds) == 1 and kinds[0] is not None:
        return _with_values(field, op, items, items)
    matches = [compared(field, operators.eq, item) for item in items if item is not None and _kind(item) is None]
    for kind in filter(None, kinds):
        matches.append(_with_items(field, operators.in_op, [item for item in items if _kind(item) is kind]))
    for_null = sa.true() if any(item is None for item in items) else sa.null()
    is_null = as_text(field).is_(None)
    found = sa.case((is_null, for_null), *((match, sa.true()) for match in matches), else_=sa.false())
    return found if op is operators.in_op else ~found


def _with_rows(field: Sql, op: Operator, rows: Any) -> Sql:
    """Compare a field with a subquery, an expanding parameter, or the result of `any_` or `all_`."""
    form = form_of(rows.select() if isinstance(rows, sa.AliasedReturnsRows) else rows)
    if form is Form.VALUE and op in ORDERING:
        refuse("any_ and all_ cannot sort the fields of a subquery")
    needed = {Form.VALUE: Form.MEMBER, Form.JSON: Form.COMPARED_JSON}.get(form, form) if form else Form.ARGUMENT
    return op(_in_form(field, needed), _as_parameter_for(rows, form))
