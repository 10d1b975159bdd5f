"""Compares the indexes that an application has declared on a mounted table with those of a database."""

from collections.abc import Callable
from typing import NamedTuple

from sqlalchemy import Connection, Index, Table

from qstore.backends.database.ddl import is_mock
from qstore.compat.sqlalchemy.indexes import is_wanted_on
from qstore.indexes.ddl import existing_indexes
from qstore.indexes.definition import (
    Definition,
    definition_of,
    is_indexable,
    is_of_application,
    name_of,
    refuse_harmful,
)

TAKEN = "qstore_taken_indexes"
"""A key of `Table.info`: the indexes that are out of `Table.indexes` while `create_all` runs."""


class Differences(NamedTuple):
    """What a database needs. A changed index is both outdated and missing."""

    outdated: list[Definition]
    """The indexes that qstore has created, and that are no longer declared like that."""
    missing: dict[Index, Definition | None]
    """The definition is None for an index that has further SQL or options."""


def declared_indexes(table: Table) -> list[Index]:
    """Return the indexes of the application on a mounted table."""
    indexes = {*table.indexes, *table.info.get(TAKEN, ())}
    return sorted(filter(is_of_application, indexes), key=lambda index: str(index.name))


def differences(
    connection: Connection, table: Table, is_included: Callable[[Index], bool] = lambda _: True
) -> Differences:
    """Compare the indexes of a mounted table. Raises the refusal of an included index that must not be created."""
    declared = declared_indexes(table)
    if not declared and not is_indexable(table):
        return Differences([], {})
    naming, store = table.info["qstore"]
    existing = {}
    if not is_mock(connection):
        schema = naming.translated(connection.get_execution_options()).schema
        existing = existing_indexes(connection, table.name, schema)
    outdated = {name: Definition(name, store, parts) for name, parts in existing.items() if parts is not None}
    definitions = {index: definition_of(index, table) for index in declared}
    # A notebook can declare an index twice. So does a reflection into the metadata, where a field has only its SQL.
    by_name = {name_of(index): index for index in sorted(declared, key=lambda index: definitions[index] is not None)}
    missing = {}
    for name, index in sorted(by_name.items()):
        definition = definitions[index]
        is_changed = definition is not None and existing.get(name) not in (None, definition.parts)
        is_missing = (is_changed or name not in existing) and is_wanted_on(index, connection) and is_included(index)
        if not is_missing:
            outdated.pop(name, None)
        else:
            refuse_harmful(index, table)
            if definition is not None:
                definition.refuse_unsupported(connection.dialect)
            missing[index] = definition
    return Differences(list(outdated.values()), missing)
