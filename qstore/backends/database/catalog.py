"""Reads a table's columns and the names of its indexes.

On PostgreSQL, SQLAlchemy's reflection also reads types, defaults and comments, with several large queries for each
table. That would nearly double the time to open a store.
"""

from typing import NamedTuple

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

_COLUMN_DEFINITIONS = text(f"""
    SELECT attname,
           (SELECT format_type(coalesce(nullif(typbasetype, 0), oid), NULL)
              FROM pg_catalog.pg_type WHERE oid = atttypid),
           (SELECT collname FROM pg_catalog.pg_collation WHERE oid = attcollation),
           attidentity <> '' OR EXISTS (
               SELECT FROM pg_catalog.pg_attrdef
                WHERE adrelid = t.oid AND adnum = attnum AND pg_get_expr(adbin, adrelid) ~ 'nextval')
      FROM pg_catalog.pg_class AS t JOIN pg_catalog.pg_attribute ON attrelid = t.oid
     WHERE attnum > 0 AND NOT attisdropped AND {_IS_TABLE}""")  # noqa: S608  a constant


class ColumnDefinition(NamedTuple):
    """A column on PostgreSQL."""

    name: str
    type: str
    """The name of the type, without a length. For a domain, the name of its base type."""
    collation: str | None
    has_sequence: bool


def column_definitions(connection: Connection, table: str, schema: str | None) -> dict[str, ColumnDefinition]:
    """Return the columns of a table on PostgreSQL, by their names. A missing table has none."""
    rows = connection.execute(_COLUMN_DEFINITIONS, {"name": table, "schema": schema})
    return {row.attname: ColumnDefinition(*row) for row in rows}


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
