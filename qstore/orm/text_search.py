"""Lets a comparison of a field with a text skip the rows that cannot match, without parsing them.

JSON that has a string contains its characters, or else a backslash. For a missing field, the comparison is NULL and
this search is false. Only WHERE treats both alike, so only a condition that WHERE requires gets the search.
"""

import re
from typing import Any

from sqlalchemy import BinaryExpression, Boolean, BooleanClauseList
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import operators
from sqlalchemy.sql.compiler import SQLCompiler

from qstore.compat.sqlalchemy.elements import current_where
from qstore.orm.documents import source_of
from qstore.orm.functions import Sql, define

_OTHER_VALUE = re.compile(r"[\[{].*|-?([0-9]+(\.[0-9]+)?(e[-+]?[0-9]+)?|Inf)", re.DOTALL | re.IGNORECASE)
"""Matches the texts of arrays, objects and numbers, which a database can spell otherwise than they are stored."""

_may_contain = define(
    Boolean(),
    "instr(<0>, <1>) OR instr(<0>, char(92))",
    "strpos(<0>, <1>) > 0 OR strpos(<0>, chr(92)) > 0",
    "instr(CAST(<0> AS BINARY), CAST(CONVERT(<1> USING utf8mb4) AS BINARY)) OR instr(CAST(<0> AS BINARY), x'5c')",
)


class _Equals(BinaryExpression[bool]):
    """Compares the result of `as_string`, on the left, with a text."""

    inherit_cache = True


def with_search(comparison: Sql, text: str) -> Sql:
    """Return the comparison `field.as_string() == text` in a form that first searches the stored JSON for the text."""
    if _OTHER_VALUE.fullmatch(text):
        return comparison
    return _Equals(comparison.left, comparison.right, operators.eq, Boolean(), negate=operators.ne)


@compiles(_Equals)
def _compile(element: Any, compiler: SQLCompiler, **options: Any) -> str:
    comparison: str = compiler.visit_binary(element, **options)  # type: ignore[no-untyped-call]
    source = source_of(getattr(element.left, "json", None))  # a union replaces the field with its own column
    if source is None or not _requires(current_where(compiler, options), element):
        return comparison
    search = compiler.process(_may_contain(source, element.right), **options)
    if compiler.dialect.name == "sqlite":  # it reverses the conditions that it moves into a subquery
        return f"({search} AND {comparison} AND {search})"
    return f"({search} AND {comparison})"


def _requires(where: Sql | None, condition: Sql) -> bool:
    """Whether a WHERE clause is a condition, or joins it with others by AND."""
    if isinstance(where, BooleanClauseList) and where.operator is operators.and_:
        return any(_requires(part, condition) for part in where.clauses)
    return where is condition
