"""Finds columns on PostgreSQL whose type, collation or missing sequence gives wrong results.

A program such as pgloader creates tables with the right names, but chooses the definitions of the columns itself.
"""

import re
from collections.abc import Iterator

from sqlalchemy import Connection, Dialect

from qstore.backends.database.catalog import ColumnDefinition, column_definitions
from qstore.formats import Format, newest, revisions_up_to
from qstore.formats.naming import Naming

ADVICE = (
    "qstore converts no columns. Let qstore create the tables, and fill them from the original database with"
    " `qstore copy`. Or stop all workers and senders, correct the columns with ALTER TABLE, and run `qstore repair`"
)

_TABLE = re.compile(r"(?:CREATE TABLE IF NOT EXISTS|ALTER TABLE) \{(\w+)\}")
_COLUMN = re.compile(r"^ +(?:ADD COLUMN IF NOT EXISTS )?([a-z_]+) +(DOUBLE PRECISION|[A-Z]+)(.*)", re.MULTILINE)

_NAMES_IN_CATALOG = {"BIGSERIAL": "bigint", "TIMESTAMPTZ": "timestamp with time zone"}
_INTEGERS = ("smallint", "integer", "bigint")
_IN_MILLISECONDS = ("expires_at", "enqueued_at", "visible_at", "dead_at")  # these times need 64 bits
_BYTEWISE_COLLATIONS = ("C", "POSIX", "ucs_basic", "C.utf8", "C.UTF-8", "pg_c_utf8", "pg_unicode_fast")


def wrong_columns(connection: Connection, naming: Naming, format: Format) -> list[str]:
    """Describe the wrong columns of a store. Missing tables and columns are skipped."""
    if connection.dialect.name != "postgresql":
        return []
    descriptions: list[str] = []
    for table, expected_columns in _expected_columns(format, connection.dialect).items():
        name = naming.name(format.store, table)
        found_columns = column_definitions(connection, name, naming.schema)
        for expected in expected_columns:
            if found := found_columns.get(expected.name):
                descriptions += (f"{name}.{found.name} has {fault}" for fault in _faults(table, expected, found))
    return descriptions


def _expected_columns(format: Format, dialect: Dialect) -> dict[str, list[ColumnDefinition]]:
    """Read the columns of each table from the DDL of a format, and from its revisions."""
    tables: dict[str, list[ColumnDefinition]] = {}
    schema = format.schemas[dialect.name]
    for statement in (*schema.tables, *schema.extras):
        if match := _TABLE.match(statement):
            tables.setdefault(match[1], []).extend(_definition(*parts) for parts in _COLUMN.findall(statement))
    for revision in revisions_up_to(newest(format.store, format)):
        of_new_tables = [(table.name, column) for table in revision.tables for column in table.columns]
        for table, column in (*revision.columns, *of_new_tables):
            tables.setdefault(table, []).append(_definition(column.name, column.type.compile(dialect)))
    return tables


def _definition(name: str, declared_type: str, options: str = "") -> ColumnDefinition:
    return ColumnDefinition(
        name,
        type=_NAMES_IN_CATALOG.get(declared_type, declared_type.lower()),
        collation="C" if 'COLLATE "C"' in options else None,
        has_sequence=declared_type == "BIGSERIAL" or "AS IDENTITY" in options,
    )


def _faults(table: str, expected: ColumnDefinition, found: ColumnDefinition) -> Iterator[str]:
    if found.type not in _suitable_types(expected):
        yield f"the type {found.type} in place of {expected.type}"
    elif expected.collation and not _is_suitable_collation(table, found.collation):
        yield f'the collation "{found.collation}" in place of "{expected.collation}"'
    if expected.has_sequence and not found.has_sequence:
        yield "no sequence"


def _suitable_types(expected: ColumnDefinition) -> tuple[str, ...]:
    if expected.type == "text":
        return ("text", "character varying")
    if expected.type in _INTEGERS and expected.name not in _IN_MILLISECONDS:
        return _INTEGERS
    return (expected.type,)


def _is_suitable_collation(table: str, collation: str | None) -> bool:
    if table == "kv":  # a prefix is searched as a range of keys
        return collation in _BYTEWISE_COLLATIONS
    # Ids of groups are joined with a column in "C". PostgreSQL refuses that for all other collations but the default.
    return table == "meta" or collation in ("C", "default")
