"""`contains`: the items of a list, the fields of an object, or a part of a text."""

from typing import Any, override

import sqlalchemy as sa

from qstore.formats.naming import MYSQL
from qstore.orm.functions import Sql, define
from qstore.orm.values.comparisons import SAME_TREES, UNESCAPED, as_text, json_operand
from qstore.orm.values.forms import PLAIN, Form, InForm, form_of
from qstore.orm.values.parameters import JsonText, dumped, operand
from qstore.orm.values.refusals import refuse

_kind = define(
    sa.Text(),
    "json_type(<0>)",
    "jsonb_typeof(<0>)",
    "lower(json_type(<0>))",
)

# The arguments of these functions are the stored JSON, and the wanted JSON.
# Turso computes a subquery also where CASE skips it. So `json_tree` must get JSON for each kind of item.
_CONTAINERS = [f"iif({item}.atom IS NULL, {item}.value, NULL)" for item in ("qstore_had", "qstore_wanted")]
_SAME_ITEM = f"""qstore_had.atom IS qstore_wanted.atom AND CASE WHEN qstore_had.atom IS NOT NULL THEN 1
    ELSE qstore_had.type = qstore_wanted.type AND {SAME_TREES.format(*_CONTAINERS)} END"""


def _has_each(wanted: str, condition: str) -> str:
    """Return SQLite's condition that the stored JSON has a match for each item or field of some JSON."""
    has_match = f"EXISTS (SELECT 1 FROM json_each(<0>) AS qstore_had WHERE {condition})"  # noqa: S608  constants
    return f"NOT EXISTS (SELECT 1 FROM json_each({wanted}) AS qstore_wanted WHERE NOT {has_match})"  # noqa: S608  constants


def _on_mysql(condition: str) -> tuple[str, str]:
    """Return the SQL for MySQL and for MariaDB of a condition that compares `{0}` and `{1}`."""
    return condition.format("<0>", "<1>"), condition.format(UNESCAPED.format("<0>"), UNESCAPED.format("<1>"))


_has_scalar = define(
    sa.Boolean(),
    "EXISTS (SELECT 1 FROM json_each(<0>) AS qstore_had WHERE qstore_had.atom = json_extract(<1>, '$'))",
    "<0> @> <1>",
    *_on_mysql("json_contains({0}, {1})"),
)
_has_items = define(
    sa.Boolean(),
    _has_each("CASE json_type(<1>) WHEN 'array' THEN <1> ELSE '[' || <1> || ']' END", _SAME_ITEM),
    """NOT EXISTS (SELECT jsonb_array_elements(CAST('[]' AS jsonb) || <1>) EXCEPT SELECT jsonb_array_elements(<0>))""",
    *_on_mysql("CASE json_type(<1>) WHEN 'OBJECT' THEN json_overlaps({0}, {1}) ELSE json_contains({0}, {1}) END"),
)
_has_fields = define(
    sa.Boolean(),
    _has_each("<1>", f"qstore_had.key = qstore_wanted.key AND {_SAME_ITEM}"),
    "(<0> || <1>) = <0>",
    *_on_mysql("json_contains({0}, {1})"),
)


class _Wanted(JsonText):
    """Sends the operand of `contains`."""

    cache_ok = True

    @override
    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> str:
        wanted = operand(value)
        parts = wanted.values() if isinstance(wanted, dict) else wanted if isinstance(wanted, list) else ()
        if dialect.name in MYSQL and any(isinstance(part, (list, dict)) for part in parts):
            refuse("for a nested list or object, MySQL's contains would also find a larger one. Compare it with ==")
        return dumped(wanted)


def contains(field: Sql, wanted: Any, **options: Any) -> Sql:
    """Test a field for the result of `operand`. `options` are those of SQLAlchemy's `contains` for a text."""
    stored = InForm(field, Form.JSON)
    json = json_operand(wanted, _Wanted())
    part = wanted if isinstance(wanted, str) else InForm(json, Form.TEXT)
    in_text = as_text(field).contains(part, **options)
    is_scalar = isinstance(wanted, (str, int, float)) or form_of(wanted) in PLAIN
    if is_scalar:
        return sa.case((_kind(stored) == "array", _has_scalar(stored, json)), else_=in_text)
    are_objects = (_kind(stored) == "object") & (_kind(json) == "object")
    return sa.case(
        (_kind(stored) == "array", _has_items(stored, json)),
        (are_objects, _has_fields(stored, json)),
        else_=in_text,
    )
