"""The classes that define the format of a store: a marker, the tables, and the DDL for each dialect."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cache

from qstore.formats.naming import Names

META_TABLE = "CREATE TABLE IF NOT EXISTS {meta} (\nkey TEXT PRIMARY KEY,\nvalue TEXT NOT NULL\n)"
"""The table for the format marker (SQLite)."""

DEAD_LETTERS = "dead_letters"
"""The only table that qstore adds to a format and that cannot be rebuilt from the messages."""

FORMAT_TABLES = frozenset({"messages", "groups"})
"""The tables of the formats to which qstore adds columns on PostgreSQL."""

_CREATE = re.compile(r"CREATE (TABLE|INDEX|TRIGGER) (?:IF NOT EXISTS )?\{(\w+)\}(?:[\w\s]*\sON \{(\w+)\})?")


@dataclass(frozen=True, slots=True, eq=False)
class Schema:
    """A format on one dialect. Released statements are never edited.

    An existing side table on SQLite can declare its numbers as BLOB, so nothing may depend on the declared types.

    `{name}` stands for a table, index or trigger of the store. All CREATE statements can run again on a database that
    already has the object.
    """

    tables: tuple[str, ...]
    """The statements that create the format's own tables, their indexes and the marker."""
    extras: tuple[str, ...] = ()
    """The statements that create qstore's additions to the format: side tables, columns, indexes and triggers."""
    extra_columns: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The columns of the side tables, and the columns that qstore adds to the format's own tables (PostgreSQL)."""
    backfill: tuple[str, ...] = ()
    """The statements that fill the side tables and the added columns from the format's own columns."""
    around_backfill: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
    """The statements that an SQL script runs before and after `backfill`.

    They save and restore values that cannot be rebuilt from the messages, such as the counts of attempts.
    """
    restore: tuple[str, str] | None = None
    """A description and a statement, with which `repair` restores what another program or a partial backup left out.

    The statement returns rows if it has changed something.
    """
    differences: str | None = None
    """A query for the groups or messages for which the extras differ from the format's own columns."""

    def objects(self, names: Names) -> frozenset[tuple[str, str]]:
        """The names of all tables, indexes and triggers in lower case, each with the name of its table."""
        return _objects(self, names)

    def create(self, names: Names, existing: Collection[str] = ()) -> list[str]:
        """Return the statements that create the whole schema, except for the tables in `existing`.

        IF NOT EXISTS is not enough: on PostgreSQL, an existing table can be in another schema than the one in which a
        new table would be created.
        """
        skipped = tuple(f"CREATE TABLE IF NOT EXISTS {{{table}}}" for table in existing)
        return [
            names.render(statement) for statement in (*self.tables, *self.extras) if not statement.startswith(skipped)
        ]

    def drop_extras(
        self, names: Names, kinds: Collection[str] = ("TRIGGER", "INDEX", "TABLE"), *, keep: Collection[str] = ()
    ) -> list[str]:
        """The statements that drop what qstore adds. Triggers come first: they write to the side tables."""
        created = [match for statement in self.extras if (match := _CREATE.match(statement)) and match[2] not in keep]
        return [f"DROP {kind} IF EXISTS {names[match[2]]}" for kind in kinds for match in created if match[1] == kind]

    def give_way_to(self, other: Schema, names: Names) -> list[str]:
        """Return the statements that clear the way for the extras of the schema `other`.

        They drop this schema's triggers and side tables, and the added columns that `other` lacks, with their indexes.
        """
        own = FORMAT_TABLES & self.extra_columns.keys()
        columns = [(table, column) for table in sorted(own) for column in self.extra_columns[table]]
        return self.drop_extras(names, ("TRIGGER", "TABLE")) + [
            f"ALTER TABLE IF EXISTS {names[table]} DROP COLUMN IF EXISTS {column}"
            for table, column in columns
            if column not in other.extra_columns.get(table, ())
        ]


@dataclass(frozen=True, slots=True, eq=False)
class Format:
    """One version of a store's format."""

    store: str
    marker: str
    """The name of the format, which its `meta` table stores if it has one. Also the id of its first revision."""
    columns: Mapping[str, tuple[str, ...]]
    """The format's own tables and their columns, the same on every dialect."""
    schemas: Mapping[str, Schema]
    """The DDL of the format, by the name of the dialect."""
    v1_1: Mapping[str, Schema] = field(default_factory=dict)
    """The extras that the revision `*.v1.1` had in place of those of `schemas`. An old store can still have them."""

    @property
    def tables(self) -> tuple[str, ...]:
        """The format's own tables."""
        return tuple(self.columns)

    @property
    def is_queue(self) -> bool:
        """Whether the store has messages, for which a process can wait."""
        return "messages" in self.columns

    def all_tables(self) -> set[str]:
        """The format's own tables and the side tables of every dialect."""
        schemas = (*self.schemas.values(), *self.v1_1.values())
        return set(self.columns).union(*(schema.extra_columns for schema in schemas))


@cache
def _objects(schema: Schema, names: Names) -> frozenset[tuple[str, str]]:
    created = filter(None, map(_CREATE.match, (*schema.tables, *schema.extras)))
    pairs = ((match[2], match[3] or match[2]) for match in created)
    return frozenset(
        (names.naming.name(names.store, name).lower(), names.naming.name(names.store, table).lower())
        for name, table in pairs
    )
