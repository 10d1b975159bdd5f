"""A revision: one step in the history of a store's schema."""

from __future__ import annotations

from dataclasses import dataclass

from sqlalchemy import Dialect, MetaData, Table
from sqlalchemy.schema import CreateIndex, CreateTable

from qstore.formats.format import Format
from qstore.naming import Naming


@dataclass(frozen=True, slots=True, eq=False)
class Revision:
    """An entry in a store's list of revisions, with a script in `migrations`. A released one never changes.

    A revision that only adds tables of qstore keeps the format, and is named after its marker: `localqueue.v1.3`.
    """

    id: str
    format: Format
    """The format that the store has after this revision."""
    tables: tuple[Table, ...] = ()
    """The tables that the revision adds, the same on every dialect. The names of their indexes begin with `idx_`."""

    @property
    def store(self) -> str:
        """The name of the store."""
        return self.format.store

    def create_tables(self, naming: Naming, dialect: Dialect) -> list[str]:
        """The statements that create the tables and their indexes, unless they exist."""
        statements: list[CreateTable | CreateIndex] = []
        for table in self.tables:
            name = naming.name(self.store, table.name)
            named = table.to_metadata(MetaData(), name=name, schema=naming.schema)  # type: ignore[arg-type]  # None is allowed
            statements.append(CreateTable(named, if_not_exists=True))
            for index in sorted(named.indexes, key=lambda index: str(index.name)):
                index.name = naming.name(self.store, str(index.name))  # type: ignore[assignment]  # it takes any text
                statements.append(CreateIndex(index, if_not_exists=True))
        return [str(statement.compile(dialect=dialect)).strip() for statement in statements]
