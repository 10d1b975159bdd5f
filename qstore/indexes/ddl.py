"""Creates, drops and finds the indexes of an application.

A database rewrites the SQL of an index, which autogenerate then cannot compare. So a comment has the index's parts.
"""

import json
import re
from copy import copy
from typing import Any

from sqlalchemy import Connection, String, text
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.schema import ExecutableDDLElement
from sqlalchemy.sql.compiler import DDLCompiler

from qstore.formats.naming import MYSQL, Naming
from qstore.indexes.definition import INDEXABLE, Definition, Part

_COMMENT = re.compile(r"qstore: (\[.*?\]) end")

_BY_VERSION = """DO $qstore$ BEGIN
    IF CAST(current_setting('server_version_num') AS integer) >= 160000 THEN EXECUTE $index${}$index$;
    ELSE EXECUTE $index${}$index$;
    END IF;
END $qstore$"""

_ON_SQLITE = text("SELECT name, sql FROM sqlite_master WHERE type = 'index' AND lower(tbl_name) = lower(:table)")

_ON_POSTGRESQL = text("""
    SELECT i.relname, obj_description(i.oid, 'pg_class')
      FROM pg_catalog.pg_index JOIN pg_catalog.pg_class AS i ON i.oid = indexrelid
     WHERE indrelid = to_regclass(concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:table AS text))))
""")

_ON_MYSQL = text("""
    SELECT index_name, index_comment FROM information_schema.statistics
     WHERE table_schema = coalesce(:schema, database()) AND table_name = :table
""")


def existing_indexes(connection: Connection, table: str, schema: str | None) -> dict[str, list[Part] | None]:
    """Return the indexes of a table by name, with their parts. Those are None unless this module has made the index."""
    query = {"sqlite": _ON_SQLITE, "postgresql": _ON_POSTGRESQL}.get(connection.dialect.name, _ON_MYSQL)
    indexes: dict[str, list[Part] | None] = {}
    for name, comment in connection.execute(query, {"table": table, "schema": schema}):
        found = _COMMENT.search(comment or "")
        indexes[name] = None if found is None else json.loads(found[1])
    return indexes


def table_of(naming: Naming, store: str) -> str:
    """Return the name of the table that has a store's indexes."""
    return naming.name(store, INDEXABLE[store].model.__tablename__)


class _Statement(ExecutableDDLElement):
    """DDL for one index. `naming` has the schema after any translation."""

    def __init__(self, definition: Definition, naming: Naming) -> None:
        self.definition = definition
        self.naming = naming

    def names(self, compiler: DDLCompiler) -> tuple[str, str]:
        """Return the quoted names of the index and of its table."""
        store = self.definition.store
        compiler.dialect.validate_identifier(self.definition.name)
        table = self.naming.of(store, compiler.dialect.name)[INDEXABLE[store].model.__tablename__]
        return compiler.preparer.quote(self.definition.name), table

    def name_with_schema(self, compiler: DDLCompiler) -> str:
        """Return the quoted name of the index, as PostgreSQL needs it outside of CREATE INDEX."""
        name, _ = self.names(compiler)
        return name if self.naming.schema is None else f'"{self.naming.schema}".{name}'

    @property
    def comment(self) -> str:
        """The parts as a text that can also stand between `/*` and `*/`."""
        parts = json.dumps(self.definition.parts, separators=(",", ":"))
        return f"qstore: {parts.replace('/', r'\u002f').replace(' ', r'\u0020')} end"

    def comment_as_literal(self, compiler: DDLCompiler) -> str:
        """Return the comment as an SQL string."""
        return compiler.sql_compiler.render_literal_value(self.comment, String())


class _CreateIndex(_Statement):
    pass


class _CommentOnIndex(_Statement):
    pass


class DropIndex(_Statement):
    """Drops an index. Only the name and the store of its definition count."""


def create_statements(definition: Definition, naming: Naming, dialect: str) -> list[ExecutableDDLElement]:
    """Return the DDL that creates an index."""
    if dialect == "postgresql":
        return [_CreateIndex(definition, naming), _CommentOnIndex(definition, naming)]
    return [_CreateIndex(definition, naming)]


@compiles(_CreateIndex)
def _create(statement: _CreateIndex, compiler: DDLCompiler, **_: Any) -> str:
    if compiler.dialect.name != "postgresql" or compiler.dialect.server_version_info:
        return _create_on_known_version(statement, compiler)
    # The SQL of a field changes with PostgreSQL 16, and a script from `--sql` does not know its server.
    forms = []
    for version in (16, 15):
        dialect = copy(compiler.dialect)
        dialect.server_version_info = (version,)
        forms.append(statement.compile(dialect=dialect).string)
    return _BY_VERSION.format(*forms)


def _create_on_known_version(statement: _CreateIndex, compiler: DDLCompiler) -> str:
    name, table = statement.names(compiler)
    parts = []
    for part, expression in zip(statement.definition.parts, statement.definition.expressions(), strict=True):
        sql = compiler.sql_compiler.process(expression, include_table=False, literal_binds=True)
        parts.append(sql if isinstance(part, str) else f"({sql})")
    create = f"CREATE INDEX {name} ON {table}"
    columns = f"({', '.join(parts)})"
    if compiler.dialect.name == "sqlite":
        return f"{create} /* {statement.comment} */ {columns}"
    if compiler.dialect.name in MYSQL:
        return f"{create} {columns} COMMENT {statement.comment_as_literal(compiler)}"
    return f"{create} {columns}"


@compiles(_CommentOnIndex)
def _comment(statement: _CommentOnIndex, compiler: DDLCompiler, **_: Any) -> str:
    return f"COMMENT ON INDEX {statement.name_with_schema(compiler)} IS {statement.comment_as_literal(compiler)}"


@compiles(DropIndex)
def _drop(statement: DropIndex, compiler: DDLCompiler, **_: Any) -> str:
    if compiler.dialect.name in MYSQL:
        name, table = statement.names(compiler)
        return f"DROP INDEX {name} ON {table}"
    return f"DROP INDEX {statement.name_with_schema(compiler)}"
