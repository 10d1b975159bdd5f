"""Lets PostgreSQL parse a column's JSON once for all its uses in a query. SQLite has a cache for that."""

from typing import Any

from sqlalchemy import FromClause, Join, literal_column, select, true
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.types import NullType

from qstore.orm.documents import document_in_query
from qstore.orm.functions import Sql, define


class _WithParsed(Join):
    """A table with a lateral subquery, which only PostgreSQL gets."""

    inherit_cache = True


@compiles(_WithParsed)
def _compile(join: _WithParsed, compiler: SQLCompiler, **options: Any) -> str:
    return compiler.process(join.left, **options)


@compiles(_WithParsed, "postgresql")
def _compile_for_postgresql(join: _WithParsed, compiler: SQLCompiler, **options: Any) -> str:
    sql: str = compiler.visit_join(join, **options)  # type: ignore[no-untyped-call]
    return sql


_parsed = define(NullType(), "<0>", "<1>")
"""Arguments: the document, and the column of the lateral subquery."""


def parsed_once(column: Sql) -> tuple[FromClause, Sql]:
    """Return what to select from in place of a column's table, and the column's JSON."""
    json = document_in_query(column)
    query = select(json.label("json")).correlate(column.table)
    parsed = query.offset(literal_column("0")).lateral()  # without OFFSET, each use would get a copy of the expression
    return _WithParsed(column.table, parsed, true()), _parsed(json, parsed.c.json)
