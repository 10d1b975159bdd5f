"""Listeners with which `create_all` creates an application's indexes, also on existing tables."""

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

from sqlalchemy import Connection, Index, MetaData, Table, event, inspect

from qstore.backends.database.ddl import is_mock
from qstore.indexes.ddl import create_statements
from qstore.indexes.declared import TAKEN, declared_indexes, differences
from qstore.indexes.definition import definition_of, is_indexable, is_of_application, refuse_harmful
from qstore.migrate.lock import atomic


def create_indexes_with(metadata: MetaData) -> None:
    """Let `create_all` check and create the indexes on all mounted tables of a metadata."""
    if not event.contains(metadata, "before_create", _before_create_all):
        event.listen(metadata, "before_create", _before_create_all, insert=True)
        event.listen(metadata, "after_create", _after_create_all)
    _check_single_indexes()


@cache
def _check_single_indexes() -> None:
    """Let `Index.create` and `Table.create` refuse an index too."""
    event.listen(Index, "before_create", _before_create_index)


def _before_create_index(index: Index, connection: Connection, **_: Any) -> None:
    if index.table is not None and is_of_application(index):
        refuse_harmful(index, index.table)
        definition = definition_of(index, index.table)
        if definition is not None:
            definition.refuse_unsupported(connection.dialect)


def _before_create_all(metadata: MetaData, connection: Connection, tables: Sequence[Table], **_: Any) -> None:
    """Refuse an index before any DDL. Take the indexes out of the new tables, because SQLAlchemy adds no comment."""
    for table in _with_indexes(metadata):
        if table in tables or is_indexable(table):
            differences(connection, table)
    for table in _with_indexes(metadata):
        if table in tables:
            table.info[TAKEN] = declared_indexes(table)
            table.indexes.difference_update(table.info[TAKEN])


def _after_create_all(metadata: MetaData, connection: Connection, tables: Sequence[Table], **_: Any) -> None:
    for table in _with_indexes(metadata):
        table.indexes.update(table.info.pop(TAKEN, ()))
        if is_mock(connection):
            if table in tables:
                _create_on_mock(connection, table)
        elif is_indexable(table):
            _create_missing(connection, table)


def _create_on_mock(connection: Connection, table: Table) -> None:
    naming, _ = table.info["qstore"]
    for index, definition in differences(connection, table).missing.items():
        if definition is None:
            index.create(connection)
        else:
            for statement in create_statements(definition, naming, connection.dialect.name):
                connection.execute(statement)


def _create_missing(connection: Connection, table: Table) -> None:
    naming, _ = table.info["qstore"]
    naming = naming.translated(connection.get_execution_options())
    if not differences(connection, table).missing or not inspect(connection).has_table(table.name, naming.schema):
        return
    with atomic(connection, naming):
        outdated, missing = differences(connection, table)  # another process can have created them
        changed = {definition.name for definition in outdated}  # `create_all` changes nothing that exists
        for definition in missing.values():
            if definition is not None and definition.name not in changed:
                for statement in create_statements(definition, naming, connection.dialect.name):
                    connection.execute(statement)
    for index, definition in missing.items():  # outside of `atomic`, for `postgresql_concurrently`
        if definition is None:
            index.create(connection)


def _with_indexes(metadata: MetaData) -> Iterator[Table]:
    return (table for table in metadata.tables.values() if "qstore" in table.info and declared_indexes(table))
