"""Compares the indexes that an application has declared on a mounted table with those of a database."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import Connection, Index, Table

from qstore.compat.sqlalchemy.indexes import is_wanted_on
from qstore.indexes.ddl import existing_indexes
from qstore.indexes.definition import Definition, definition_of, is_indexable, is_of_application, refuse_harmful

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


def differences(connection: Connection, table: Table) -> Differences:
    """Compare the indexes of a mounted table. Raises the refusal of a missing index that must not be created."""
    declared = declared_indexes(table)
    if not declared and not is_indexable(table):
        return Differences([], {})
    naming, store = table.info["qstore"]
    existing = existing_indexes(connection, table.name, naming.translated(connection.get_execution_options()).schema)
    outdated = {name: Definition(name, store, parts) for name, parts in existing.items() if parts is not None}
    definitions = {index: definition_of(index, table) for index in declared}
    # A reflection into the metadata adds each index a second time, and a field then has only its SQL.
    defined = {definition.name for definition in definitions.values() if definition is not None}
    missing = {}
    for index, definition in definitions.items():
        name = str(index.name)
        if definition is None and name in defined:
            continue
        is_changed = definition is not None and existing.get(name) not in (None, definition.parts)
        if not is_changed:
            outdated.pop(name, None)
        if (is_changed or name not in existing) and is_wanted_on(index, connection):
            refuse_harmful(index, table)
            if definition is not None:
                definition.refuse_unsupported(connection.dialect)
            missing[index] = definition
    return Differences(list(outdated.values()), missing)
