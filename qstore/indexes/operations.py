"""The Alembic operations `op.create_qstore_index` and `op.drop_qstore_index`."""

from collections.abc import Sequence

from alembic.operations import MigrateOperation, Operations

from qstore.common.validation import check_choice
from qstore.formats.naming import Naming
from qstore.indexes.ddl import DropIndex, create_statements, existing_indexes, table_of
from qstore.indexes.definition import INDEXABLE, Definition, Part
from qstore.migrate.steps import Migration, in_application


@Operations.register_operation("create_qstore_index")
@Operations.register_operation("drop_qstore_index")
class IndexOperation(MigrateOperation):
    """The Alembic operation that creates or drops an application's index on a mounted store.

    Autogenerate proposes it for each `Index` on the messages of a queue, or on the keys of a localkv.
    """

    def __init__(self, definition: Definition, naming: Naming, *, creates: bool) -> None:
        self.definition = definition
        self.naming = naming
        self.creates = creates

    @classmethod
    def create_qstore_index(
        cls,
        operations: Operations,
        name: str,
        store: str,
        parts: Sequence[Part],
        *,
        prefix: str = "qstore_",
        schema: str | None = None,
    ) -> None:
        """Create an index, unless the store has it already. On SQLite and PostgreSQL, writers wait meanwhile.

        Args:
            operations: Alembic passes this. Leave it out in `op.create_qstore_index(…)`.
            name: The name of the index.
            store: The kind of store: `transport`, `localqueue` or `localkv`.
            parts: The names of columns, and fields such as `{"field": ["order_id"], "conversion": "as_integer"}`.
            prefix: The prefix of the tables, as in `create_qstore`.
            schema: The schema on PostgreSQL, or the database on MySQL.

        Raises:
            InvalidInput: The store or a part is unknown.
            BackendUnsupported: This database cannot index a part.
        """
        definition = Definition.checked(name, check_choice("store", store, INDEXABLE), parts)
        operations.invoke(cls(definition, Naming(prefix, schema), creates=True))

    @classmethod
    def drop_qstore_index(
        cls, operations: Operations, name: str, store: str, *, prefix: str = "qstore_", schema: str | None = None
    ) -> None:
        """Drop an index, if the store has it.

        Args:
            operations: Alembic passes this. Leave it out in `op.drop_qstore_index(…)`.
            name: The name of the index.
            store: The kind of store: `transport`, `localqueue` or `localkv`.
            prefix: The prefix of the tables, as in `create_qstore`.
            schema: The schema on PostgreSQL, or the database on MySQL.

        Raises:
            InvalidInput: The store is unknown.
        """
        definition = Definition(name, check_choice("store", store, INDEXABLE), [])
        operations.invoke(cls(definition, Naming(prefix, schema), creates=False))

    @property
    def name(self) -> str:
        """The name of the operation in a revision."""
        return "create_qstore_index" if self.creates else "drop_qstore_index"

    def reverse(self) -> IndexOperation:
        """Return the operation for the downgrade."""
        return IndexOperation(self.definition, self.naming, creates=not self.creates)

    def to_diff_tuple(self) -> tuple[object, ...]:
        """Return what `alembic check` prints."""
        return self.name, *self.definition, self.naming


@Operations.implementation_for(IndexOperation)
def _run(operations: Operations, operation: IndexOperation) -> None:
    definition = operation.definition
    migration = in_application(operations.get_context(), operation.naming, drop_data=False)
    if operation.creates:
        definition.refuse_unsupported(migration.context.dialect)
        statements = create_statements(definition, migration.naming, migration.dialect)
    else:
        statements = [DropIndex(definition, migration.naming)]
    with migration.atomic():
        if not _is_done(migration, operation):
            for statement in statements:
                migration.context.execute(statement)


def _is_done(migration: Migration, operation: IndexOperation) -> bool:
    """Whether the database is already as the operation would leave it. An SQL script cannot tell."""
    if migration.connection is None:
        return False
    name, store, parts = operation.definition
    existing = existing_indexes(migration.connection, table_of(migration.naming, store), migration.naming.schema)
    return existing.get(name) == parts if operation.creates else name not in existing
