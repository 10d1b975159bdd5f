"""Finds the operations on indexes that autogenerate proposes. `include` stands for Alembic's `include_object`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from sqlalchemy import Column, Connection, Index, MetaData, Table

from qstore.indexes.declared import differences
from qstore.indexes.definition import refuse
from qstore.indexes.operations import IndexOperation

_NOT_PORTABLE = (
    "expected only columns and converted fields, without options, because a generated revision runs on each database."
    " Create any other index with op.execute in a revision of your own"
)


def index_operations(
    connection: Connection, tables: Iterable[Table], include: Callable[..., bool]
) -> list[IndexOperation]:
    """Return the operations for the application's indexes. The drops come first, because a name can be used again."""
    drops = []
    creations = []
    for table in tables:
        naming, _ = table.info["qstore"]
        outdated, missing = differences(connection, table)
        declared = {str(index.name): index for index in missing}
        for definition in outdated:
            found = Index(definition.name, "part")  # the application's `include_object` expects a reflected index
            Table(table.name, MetaData(), Column("part"), found, schema=table.schema)
            if definition.name in declared:
                is_included = include(declared[definition.name], definition.name, "index", False, found)
            else:
                is_included = include(found, definition.name, "index", True, None)
            if is_included:
                drops.append(IndexOperation(definition, naming, creates=False))
        for index, wanted in missing.items():
            if not include(index, index.name, "index", False, None):
                continue
            if wanted is None:
                refuse(index, table, _NOT_PORTABLE)
            creations.append(IndexOperation(wanted, naming, creates=True))
    return [*drops, *creations]
