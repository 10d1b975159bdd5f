"""Finds the operations on indexes that autogenerate proposes. It obeys `include_object` and `include_name`."""

from collections.abc import Callable, Iterable

from sqlalchemy import Column, Connection, Index, MetaData, Table

from qstore.indexes.declared import differences
from qstore.indexes.definition import name_of, refuse
from qstore.indexes.operations import IndexOperation

_NOT_PORTABLE = (
    "expected only columns and converted fields, without options, because a generated revision runs on each database."
    " Create any other index with op.execute in a revision of your own"
)


def index_operations(
    connection: Connection, tables: Iterable[Table], include: Callable[..., bool], include_name: Callable[..., bool]
) -> list[IndexOperation]:
    """Return the operations for the application's indexes. The drops come first, because a name can be used again."""

    def is_included(index: Index) -> bool:
        return include(index, index.name, "index", False, None)

    def may_drop(name: str, table: Table) -> bool:
        reflected = Index(name, "part")
        Table(table.name, MetaData(), Column("part"), reflected, schema=table.schema)
        parents = {"table_name": table.name, "schema_name": table.schema}
        return include_name(name, "index", parents) and include(reflected, name, "index", True, None)

    drops = []
    creations = []
    for table in tables:
        naming, _ = table.info["qstore"]
        outdated, missing = differences(connection, table, is_included)
        for index, wanted in missing.items():
            if wanted is None:
                refuse(index, table, _NOT_PORTABLE)
            creations.append(IndexOperation(wanted, naming, creates=True))
        changed = set(map(name_of, missing))
        for definition in outdated:
            if definition.name in changed or may_drop(definition.name, table):
                drops.append(IndexOperation(definition, naming, creates=False))
    return [*drops, *creations]
