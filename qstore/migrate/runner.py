"""Run the Alembic revisions, on a connection or as a script.

The revisions do not use `alembic.op` or `alembic.context`. Each process has only one of each, so they would fail if two
threads open stores at the same time, or if a revision of the application calls `migrate.upgrade`.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from importlib.resources import files
from typing import Any

from alembic.runtime.migration import MigrationContext, MigrationStep
from alembic.script import ScriptDirectory
from sqlalchemy import Connection, MetaData, Table

from qstore.database.errors import display_name
from qstore.database.schema import create_missing
from qstore.errors import FormatError, InvalidInput
from qstore.formats import FORMATS, Format
from qstore.formats.format import DEAD_LETTERS
from qstore.inspection import inspect_store
from qstore.naming import Naming
from qstore.postgresql.engine import commits_each_statement
from qstore.validation import check_choice

__all__ = [
    "create_store",
    "downgrade",
    "drop_empty_version_table",
    "drop_store",
    "refuse_incomplete",
    "run_revisions",
    "sql",
    "stamp",
    "upgrade",
]


@cache
def _scripts() -> ScriptDirectory:
    return ScriptDirectory(str(files("qstore.migrations")))


def upgrade(connection: Connection, naming: Naming, stores: Iterable[str]) -> None:
    """Run the revisions of stores that the version table does not have yet."""
    noted = _context(connection, naming).get_current_heads()
    _run(connection, naming, [_step(store) for store in stores if FORMATS[store].marker not in noted])


def downgrade(connection: Connection, naming: Naming, stores: Iterable[str], *, drop_data: bool) -> None:
    """Undo the revisions of stores that the version table has."""
    noted = _context(connection, naming).get_current_heads()
    steps = [_step(store, down=True) for store in stores if FORMATS[store].marker in noted]
    _run(connection, naming, steps, drop_data=drop_data)
    drop_empty_version_table(connection, naming)


def stamp(connection: Connection, naming: Naming, stores: Iterable[str]) -> None:
    """Write the revisions of stores into the version table."""
    for store in stores:
        refuse_incomplete(connection, naming, store)
        _context(connection, naming).stamp(_scripts(), FORMATS[store].marker)


def sql(dialect: str, naming: Naming, stores: Iterable[str]) -> str:
    """The upgrade of an empty database as an SQL script."""
    script = io.StringIO()
    steps = [_step(store) for store in stores]
    options = {"as_sql": True, "output_buffer": script, "transactional_ddl": True, "fn": lambda *_: steps}
    context = MigrationContext.configure(dialect_name=dialect, opts={**_version_table(naming), **options})
    with context.begin_transaction():
        context.run_migrations(context=context, naming=naming)
    return script.getvalue()


def run_revisions(context: MigrationContext, naming: Naming, revisions: Sequence[str], *, drop: bool) -> None:
    """Create the stores of these revisions in the migration of an application, or drop them with all rows."""
    connection = None if context.as_sql else context.connection
    if connection is not None:
        naming = naming.translated(connection.get_execution_options())
    modules = {script.revision: script.module for script in _scripts().walk_revisions()}
    chosen = [modules[check_choice("revisions", revision, modules)] for revision in revisions]
    with _transaction(connection):
        for module in chosen:
            if drop:
                module.downgrade(context=context, naming=naming, drop_data=True)
            else:
                module.upgrade(context=context, naming=naming)


@contextmanager
def _transaction(connection: Connection | None) -> Iterator[None]:
    """Begin and commit a transaction on PostgreSQL if the migration runs in Alembic's `autocommit_block`."""
    if connection is None or connection.dialect.name != "postgresql" or not commits_each_statement(connection):
        yield
        return
    connection.exec_driver_sql("BEGIN")
    try:
        yield
    except BaseException:
        connection.exec_driver_sql("ROLLBACK")
        raise
    connection.exec_driver_sql("COMMIT")


def refuse_incomplete(connection: Connection, naming: Naming, store: str) -> None:
    """FormatError if anything of a store is missing, so that the version table cannot say that it is there."""
    state = inspect_store(connection, naming, store)
    if not state.is_complete:
        raise FormatError(
            "the store is not complete, so it cannot be stamped. migrate.upgrade creates what is missing",
            found=f"no {', no '.join(sorted(state.missing | state.missing_extras))}",
            supported=FORMATS[store].marker,
            target=display_name(connection.engine),
        )


def drop_empty_version_table(connection: Connection, naming: Naming) -> None:
    """Drop the version table if it contains no revision."""
    if not _context(connection, naming).get_current_heads():
        Table(naming.version_table, MetaData(), schema=naming.schema).drop(connection, checkfirst=True)


def create_store(fmt: Format, context: MigrationContext, naming: Naming, **_: Any) -> None:
    """What the revision of a store does: create what is missing."""
    if context.as_sql:
        for statement in fmt.schemas[context.dialect.name].create(naming.of(fmt.store)):
            context.execute(statement)
    elif context.connection is not None:
        create_missing(context.connection, naming, fmt.store)


def drop_store(fmt: Format, context: MigrationContext, naming: Naming, drop_data: bool = False, **_: Any) -> None:
    """What the downgrade of a store does.

    In a native file, it leaves the format's own tables, so that other programs can go on using the file, unless
    `drop_data` is True. Dead letters stay there, too. In other databases it drops all tables. InvalidInput if rows
    would be lost without `drop_data`.
    """
    names, drop_tables = naming.of(fmt.store), drop_data or not naming.native
    rows: dict[str, int] = {}
    if context.connection is not None and not context.as_sql:
        rows = _count_rows(context.connection, naming, fmt)
        if drop_tables and not drop_data and rows:
            lost = ", ".join(f"{count:,} rows of {table}" for table, count in rows.items())
            raise InvalidInput(
                "drop_data",
                f"the downgrade of {fmt.marker} would delete {lost}. To delete them, pass drop_data=True"
                " (alembic -x drop_data=yes)",
            )
        if drop_tables and not drop_data:
            _refuse_old_snapshot(context.connection)
    is_sqlite = context.dialect.name == "sqlite"
    if is_sqlite or drop_tables:  # on a server, indexes are dropped with their tables
        kinds = ("TRIGGER", "INDEX", "TABLE") if is_sqlite else ("TABLE",)
        keep = () if drop_tables else {DEAD_LETTERS} & rows.keys()
        for statement in fmt.schemas[context.dialect.name].drop_extras(names, kinds, keep=keep):
            context.execute(statement)
    for table in reversed(fmt.tables) if drop_tables else ():
        context.execute(f"DROP TABLE IF EXISTS {names[table]}")


def _refuse_old_snapshot(connection: Connection) -> None:
    """InvalidInput if the caller's transaction cannot see the rows that were committed since it began (PostgreSQL)."""
    if connection.dialect.name == "postgresql":
        level = connection.exec_driver_sql("SHOW transaction_isolation").scalar_one()
        if level in ("repeatable read", "serializable"):
            raise InvalidInput(
                "drop_data",
                f"a transaction with the isolation level {level} cannot tell whether the tables are empty. Use the"
                " isolation level READ COMMITTED, or pass drop_data=True to delete all rows",
            )


def _count_rows(connection: Connection, naming: Naming, fmt: Format) -> dict[str, int]:
    """Count the rows that a downgrade would delete, for each table that has any."""
    state = inspect_store(connection, naming, fmt.store)
    # `groups` has no rows that matter without messages. A group can keep its row after its last message.
    tables = state.tables - {"meta", "groups"}
    if DEAD_LETTERS in fmt.all_tables():
        tables |= {DEAD_LETTERS} if naming.name(fmt.store, DEAD_LETTERS).lower() not in state.missing_extras else set()
    names = {table: naming.of(fmt.store)[table] for table in sorted(tables)}
    if names and connection.dialect.name == "postgresql":  # otherwise, rows could be added before DROP TABLE
        connection.exec_driver_sql(f"LOCK TABLE {', '.join(names.values())} IN ACCESS EXCLUSIVE MODE")
    counts = {table: _count(connection, name) for table, name in names.items()}
    return {table: count for table, count in counts.items() if count}


def _count(connection: Connection, table: str) -> int:
    return int(connection.exec_driver_sql(f"SELECT count(*) FROM {table}").scalar_one())  # noqa: S608  a quoted name


def _step(store: str, *, down: bool = False) -> MigrationStep:
    scripts = _scripts()
    step = MigrationStep.downgrade_from_script if down else MigrationStep.upgrade_from_script
    return step(scripts.revision_map, scripts.get_revision(FORMATS[store].marker))


def _run(connection: Connection, naming: Naming, steps: list[MigrationStep], **options: Any) -> None:
    context = _context(connection, naming, fn=lambda *_: steps)
    context.run_migrations(context=context, naming=naming, **options)


def _context(connection: Connection, naming: Naming, **options: Any) -> MigrationContext:
    """FormatError if the version table contains a revision that this version of qstore does not know."""
    context = MigrationContext.configure(connection, opts={**_version_table(naming), **options})
    known = {fmt.marker for fmt in FORMATS.values()}
    if unknown := {*context.get_current_heads()} - known:
        raise FormatError(
            "the version table contains an unknown revision, perhaps of a later version of qstore",
            found=", ".join(sorted(map(str, unknown))),
            supported=", ".join(sorted(known)),
            target=display_name(connection.engine),
        )
    return context


def _version_table(naming: Naming) -> dict[str, str | None]:
    return {"version_table": naming.version_table, "version_table_schema": naming.schema}
