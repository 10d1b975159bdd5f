"""Reads the names of a table's columns and indexes.

On PostgreSQL, SQLAlchemy's reflection also reads types, defaults and comments, with several large queries for each
table. That would nearly double the time to open a store.
"""

from __future__ import annotations

from sqlalchemy import Connection, Inspector, text
from sqlalchemy.exc import NoSuchTableError

_IS_TABLE = """t.relname = :name AND t.relkind IN ('r', 'p', 'f', 'm', 'v') AND coalesce(
    (SELECT nspname FROM pg_catalog.pg_namespace WHERE oid = t.relnamespace) = CAST(:schema AS text),
    pg_catalog.pg_table_is_visible(t.oid))"""

# `pg_get_expr` waits for a migration that has locked the table. So `doctor` reports that the store cannot be opened.
_COLUMN_NAMES = text(f"""
    SELECT attname, (SELECT pg_get_expr(adbin, adrelid) FROM pg_catalog.pg_attrdef WHERE adrelid = t.oid LIMIT 1)
      FROM pg_catalog.pg_class AS t JOIN pg_catalog.pg_attribute ON attrelid = t.oid
     WHERE attnum > 0 AND NOT attisdropped AND {_IS_TABLE}""")  # noqa: S608  a constant

_INDEX_NAMES = text(f"""
    SELECT (SELECT relname FROM pg_catalog.pg_class WHERE oid = indexrelid)
      FROM pg_catalog.pg_class AS t JOIN pg_catalog.pg_index ON indrelid = t.oid
     WHERE NOT indisprimary AND {_IS_TABLE}""")  # noqa: S608  a constant


def column_names(connection: Connection, inspector: Inspector, table: str, schema: str | None) -> set[str]:
    """Return the names of a table's columns. The set is empty if the table does not exist."""
    if connection.dialect.name == "postgresql":
        return set(connection.scalars(_COLUMN_NAMES, {"name": table, "schema": schema}))
    try:
        return {column["name"] for column in inspector.get_columns(table, schema=schema)}
    except NoSuchTableError:
        return set()


def index_names(connection: Connection, inspector: Inspector, table: str, schema: str | None) -> set[str]:
    """Return the names of a table's indexes, without its primary key."""
    if connection.dialect.name == "postgresql":
        return set(connection.scalars(_INDEX_NAMES, {"name": table, "schema": schema}))
    return {str(index["name"]) for index in inspector.get_indexes(table, schema=schema)}
