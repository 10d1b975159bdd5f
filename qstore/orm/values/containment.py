"""`contains` and `has_key`, which mean what `@>` and `?` mean for JSONB. `contains` also finds a part of a text."""

from functools import cache
from typing import Any, override

import sqlalchemy as sa
from sqlalchemy.types import NullType

from qstore.errors import InvalidInput
from qstore.orm.conversions import field_of
from qstore.orm.functions import Function, Sql, define
from qstore.orm.values.comparisons import UNESCAPED, as_text, json_operand
from qstore.orm.values.forms import PLAIN, Form, InForm, as_json, form_of
from qstore.orm.values.parameters import JsonText, operand

_LEVELS_OF_SQL = 4
"""SQLite needs a subquery for each level of the wanted JSON. It gets so many if the operand is a parameter or SQL."""
_LEVELS_WITH_EXISTS = 2
"""Two EXISTS are quicker than counting the matches, but in each level they would overflow the parser before 3.46."""

_guarded_parent = define(NullType(), "<1>", turso="<0>")
"""Arguments: a parent, checked and unchecked. Turso computes a subquery also where CASE skips it."""

# The first arguments of each function are the stored JSON, its parent and path, the wanted JSON, and the parent for the
# parts of CASE that only valid JSON reaches.
_STORED_ITEMS = "json_each(<4>, <2>)"
_KIND = "json_type(<1>, <2>)"


def _is_alike(had: str, atom: str, kind: str) -> str:
    """Return SQLite's condition that a row of `json_each` equals a scalar, or is a list or an object like another."""
    return f"{had}.atom IS {atom} AND ({had}.type = {kind} OR {had}.type || {kind} IN ('integerreal', 'realinteger'))"


def _has_each(had_items: str, wanted_items: str, levels: int) -> str:
    """Return SQLite's condition that a list or an object has a match for each item or field of another one."""
    had = f"qstore_had{levels}"
    wanted = f"qstore_wanted{levels}"
    has_same_name = f"({had}.key = {wanted}.key OR typeof({wanted}.key) = 'integer')"
    is_match = f"{has_same_name} AND {_is_alike(had, f'{wanted}.atom', f'{wanted}.type')}"
    if levels > 1:
        is_match = f"{_has_each(_parts_of(had), _parts_of(wanted), levels - 1)} AND {is_match}"
    else:
        is_match = f"{is_match} AND {_fails_if_it_has_parts(wanted)}"
    had_rows = f"{had_items} AS {had}"
    wanted_rows = f"{wanted_items} AS {wanted}"
    if levels <= _LEVELS_WITH_EXISTS:
        has_match = f"EXISTS (SELECT 1 FROM {had_rows} WHERE {is_match})"  # noqa: S608  constants
        return f"NOT EXISTS (SELECT 1 FROM {wanted_rows} WHERE NOT {has_match})"  # noqa: S608  constants
    matched = f"SELECT count(DISTINCT {wanted}.key) FROM {wanted_rows}, {had_rows} WHERE {is_match}"  # noqa: S608  constants
    return f"({matched}) = (SELECT count({wanted}.key) FROM {wanted_rows})"  # noqa: S608  constants


def _parts_of(item: str) -> str:
    return f"json_each(iif({item}.atom IS NULL, {item}.value, NULL))"


def _fails_if_it_has_parts(item: str) -> str:
    """Return a condition that is true for a scalar, `[]` and `{}`. Otherwise, the error quotes the invalid path."""
    too_deep = f"'qstore: the SQL operand of contains has more than {_LEVELS_OF_SQL} levels. Pass a Python value'"
    return f"json_type('0', iif({item}.atom IS NULL AND length({item}.value) > 2, {too_deep}, '$')) > ''"


def _on_mysql(sql: str) -> tuple[str, str]:
    """Return the SQL for MySQL and for MariaDB, in which `{}` tests whether the stored JSON has the wanted JSON.

    Only a row with valid JSON may reach that test.
    """
    unchecked = "json_extract(<4>, <2>)"
    on_mariadb = f"json_contains({UNESCAPED.format(unchecked)}, {UNESCAPED.format('<3>')})"
    return sql.format(f"json_contains({unchecked}, <3>)"), sql.format(on_mariadb)


_HAS_SCALAR = f"""EXISTS (SELECT 1 FROM {_STORED_ITEMS} AS qstore_had
    WHERE {_is_alike("qstore_had", "json_extract(<3>, '$')", "json_type(<3>)")})"""  # noqa: S608  constants

_has_scalar = define(
    sa.Boolean(),
    f"CASE {_KIND} WHEN 'array' THEN {_HAS_SCALAR} ELSE <5> END",
    "CASE jsonb_typeof(<0>) WHEN 'array' THEN <0> @> <3> ELSE <5> END",
    *_on_mysql("CASE json_type(<0>) WHEN 'ARRAY' THEN {} ELSE <5> END"),
)
"""The last argument is the condition for a value that is no list."""


@cache
def _has_parts(levels: int) -> Function:
    """Define `@>` for a wanted list or object with at most so many levels, if an object is put into a list."""
    wanted = f"iif({_KIND} = 'array' AND json_type(<3>) = 'object', '[' || <3> || ']', <3>)"
    is_comparable = f"nullif({_KIND}, 'null') IN ('array', json_type(<3>))"
    has_each = _has_each(_STORED_ITEMS, f"json_each({wanted})", levels)
    return define(
        sa.Boolean(),
        f"CASE {is_comparable} WHEN 0 THEN 0 WHEN 1 THEN {has_each} END",
        "nullif(<0>, 'null') @> ANY (ARRAY[<3>, CAST('[]' AS jsonb) || <3>])",
        *_on_mysql("CASE WHEN json_type(<0>) <> 'NULL' THEN {} END"),
    )


_is_container = define(
    sa.Boolean(),
    "json_type(<0>) IN ('array', 'object')",
    "jsonb_typeof(<0>) IN ('array', 'object')",
    "json_type(<0>) IN ('ARRAY', 'OBJECT')",
)

_has_key = define(
    sa.Boolean(),
    f"""CASE {_KIND} WHEN 'object' THEN json_type(<5>, <6>) IS NOT NULL WHEN 'array' THEN {_HAS_SCALAR}
    WHEN 'text' THEN json_extract(<4>, <2>) IS json_extract(<3>, '$') ELSE 0 END""",
    "coalesce(jsonb_exists(<0>, <3> #>> '{}'), false)",
    *_on_mysql("""CASE coalesce(json_type(<0>), 'NULL') WHEN 'NULL' THEN 0
    WHEN 'OBJECT' THEN json_extract(<5>, <6>) IS NOT NULL ELSE {} END"""),
)
"""The last arguments are the unchecked parent and the path of the wanted field."""


def _levels(value: object) -> int:
    """Return the number of lists and objects around the innermost part of a Python value."""
    if not isinstance(value, (list, dict)):
        return 0
    parts = value.values() if isinstance(value, dict) else value
    return 1 + max(map(_levels, parts), default=0)


def _has_list_in_list(value: object) -> bool:
    if isinstance(value, list):
        return any(isinstance(item, list) or _has_list_in_list(item) for item in value)
    return isinstance(value, dict) and any(map(_has_list_in_list, value.values()))


class _WantedJson(JsonText):
    """Sends the operand of `contains`."""

    cache_ok = True

    @override
    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> str:
        if getattr(dialect, "is_mariadb", False) and _has_list_in_list(operand(value)):
            raise InvalidInput(
                "contains",
                "MariaDB cannot search for a list in a list, because it would find [[1, 2]] in [[1], [2]]."
                " Use ==, or search one inner list, as in field[0].contains([1, 2])",
            )
        return super().process_bind_param(value, dialect)


def _arguments(field: Sql, json: Sql) -> tuple[Sql, ...]:
    stored = field_of(as_json(field))
    parent = _guarded_parent(stored.parent, stored.unchecked_parent)
    return InForm(field, Form.JSON), stored.parent, stored.path, json, parent


def contains(field: Sql, wanted: Any, **options: Any) -> Sql:
    """Test a field for the result of `operand`. `options` are those of SQLAlchemy's `contains` for a text."""
    json = json_operand(wanted, _WantedJson())
    arguments = _arguments(field, json)
    if isinstance(wanted, (list, dict)):
        return _has_parts(_levels(wanted if isinstance(wanted, list) else [wanted]))(*arguments)
    part = wanted if isinstance(wanted, str) else InForm(json, Form.TEXT)
    has_scalar = _has_scalar(*arguments, as_text(field).contains(part, **options))
    if not isinstance(wanted, sa.ClauseElement) or form_of(wanted) in PLAIN:
        return has_scalar
    return sa.case((_is_container(json), _has_parts(_LEVELS_OF_SQL + 1)(*arguments)), else_=has_scalar)


def has_key(parent: Sql, field: Sql, name: Any) -> Sql:
    """Whether an object has a field, or a list has its name. `field` is `parent[name]`. The result is never NULL."""
    wanted = field_of(as_json(field))
    return _has_key(*_arguments(parent, json_operand(name, JsonText())), wanted.unchecked_parent, wanted.path)
