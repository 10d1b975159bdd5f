"""Convert a localkv between its formats: `localkv.v2` has a version for each key."""

from sqlalchemy import Connection, text

from qstore.backends.database.ddl import commits_ddl
from qstore.backends.database.errors import display_name
from qstore.backends.database.inspection import inspect_store
from qstore.backends.database.schema import create_missing
from qstore.errors import FormatError
from qstore.formats import LOCALKV, LOCALKV_V2, Format
from qstore.formats.mysql import EXACT
from qstore.migrate.steps import Migration

# The last condition raises an error if the column is missing. So a client that goes on after an earlier error does not
# change the marker.
_MARK_V2 = (
    "UPDATE {meta} SET value = 'localkv.v2' WHERE key = 'format'"
    " AND NOT EXISTS (SELECT 1 FROM {kv} WHERE version IS NULL)"
)
_ADD_COLUMN = "ALTER TABLE {kv} ADD COLUMN version TEXT NOT NULL"

# A default that differs for each row would rewrite the table, and older snapshots would see it empty.
_ON_POSTGRESQL = (
    "ALTER TABLE {kv} ADD COLUMN IF NOT EXISTS version TEXT",
    "UPDATE {kv} SET version = replace(CAST(gen_random_uuid() AS text), '-', '') WHERE version IS NULL",
    "ALTER TABLE {kv} ALTER COLUMN version SET NOT NULL",
)

# Between the two statements of either direction, the store has the column and the marker of `localkv.v1`. It then
# counts as an incomplete store in `localkv.v2`, which repositories can use, and which `create_missing` completes.
_ADD_ON_MYSQL = f"ALTER TABLE {{kv}} ADD COLUMN version LONGTEXT {EXACT} NOT NULL"
_DROP_ON_MYSQL = (
    "UPDATE {meta} SET value = 'localkv.v1' WHERE `key` = 'format'",
    "ALTER TABLE {kv} DROP COLUMN version",
)

_UUID4 = (
    "lower(hex(randomblob(6)) || '4' || substr(hex(randomblob(2)), 2)"
    " || substr('89ab', 1 + (random() & 3), 1) || substr(hex(randomblob(8)), 2))"
)

# SQLite adds a NOT NULL column without a default only to an empty table. So the rows wait in another table, whose
# columns have no types and convert no value. The table itself stays, with its indexes and the views on it.
_COPY_ROWS = (
    "CREATE TABLE {kv_copy} (id INTEGER PRIMARY KEY, key, value, expires_at)",
    "INSERT INTO {kv_copy} SELECT rowid, key, value, expires_at FROM {kv}",
)
_RESTORE_ROWS = (
    f"INSERT INTO {{kv}} (rowid, key, value, expires_at, version) SELECT *, {_UUID4} FROM {{kv_copy}}",
    "DROP TABLE {kv_copy}",
)

_TRIGGERS = "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND lower(tbl_name) = '{table}'"
_REFERRING = (
    "SELECT m.name FROM sqlite_master AS m, pragma_foreign_key_list(m.name) AS f"
    " WHERE m.type = 'table' AND lower(f.\"table\") = '{table}'"
)


def add_versions(migration: Migration) -> None:
    """Convert a store to `localkv.v2`, unless it has this format."""
    if commits_ddl(migration.context.dialect):
        _add_on_mysql(migration)
        return
    if _has_format_or_prepare(migration, LOCALKV_V2):
        return
    if migration.is_empty:
        _execute(migration, _ADD_COLUMN)
    elif migration.dialect == "postgresql":
        _execute(migration, *_ON_POSTGRESQL)
    elif migration.connection is None:
        _print_for_sqlite(migration)
    else:
        _add_on_sqlite(migration, migration.connection)
    _execute(migration, _MARK_V2)


def drop_versions(migration: Migration) -> None:
    """Convert a store to `localkv.v1`.

    If the downgrade also undoes `localkv.v1`, the format stays, because other programs may go on using the file.
    """
    if LOCALKV.marker in migration.undone:
        return
    if not _has_format_or_prepare(migration, LOCALKV):
        _execute(migration, *_dropping(migration))


def _dropping(migration: Migration) -> tuple[str, str]:
    """Return the statements that drop the versions and change the marker."""
    if commits_ddl(migration.context.dialect):
        return _DROP_ON_MYSQL
    if_exists = "IF EXISTS " if migration.dialect == "postgresql" else ""
    return (
        f"ALTER TABLE {{kv}} DROP COLUMN {if_exists}version",
        "UPDATE {meta} SET value = 'localkv.v1' WHERE key = 'format'",
    )


def _has_format_or_prepare(migration: Migration, fmt: Format) -> bool:
    """Return True if the store has the format. Otherwise, create its missing tables and lock it for the conversion.

    For an SQL script, which cannot inspect the database, return False.
    """
    if (connection := migration.connection) is None:
        return False
    state = inspect_store(connection, migration.naming, fmt.store)
    if state.format is fmt:
        return True
    if not state.is_complete:
        create_missing(connection, migration.naming, fmt.store)
    if migration.dialect == "postgresql":
        _execute(migration, "LOCK TABLE {kv} IN ACCESS EXCLUSIVE MODE")
    return False


def _add_on_mysql(migration: Migration) -> None:
    if not _has_format_or_prepare(migration, LOCALKV_V2):
        _execute(migration, _ADD_ON_MYSQL)
    if migration.connection is None:
        _execute(migration, *LOCALKV_V2.schemas[migration.dialect].backfill)
    else:
        create_missing(migration.connection, migration.naming, LOCALKV.store)


def _add_on_sqlite(migration: Migration, connection: Connection) -> None:
    table = _table(migration)
    if connection.exec_driver_sql("PRAGMA foreign_keys").scalar() and (referring := _referring(connection, table)):
        raise FormatError(
            f"the upgrade to localkv.v2 deletes and inserts the rows of {table}, and foreign keys refer to them."
            " Run it on a connection with PRAGMA foreign_keys = OFF, which keeps the rows of all tables",
            found=f"enforced foreign keys of {', '.join(referring)}",
            supported=f"no enforced foreign key to {table}",
            target=display_name(connection.engine),
        )
    # The application's triggers must not fire while the rows are deleted and inserted again.
    triggers = connection.exec_driver_sql(_TRIGGERS.format(table=table)).all()
    for name, _ in triggers:
        connection.exec_driver_sql(f"DROP TRIGGER {connection.dialect.identifier_preparer.quote_identifier(name)}")
    _execute(migration, *_COPY_ROWS, "DELETE FROM {kv}", _ADD_COLUMN, *_RESTORE_ROWS)
    for _, statement in triggers:
        connection.exec_driver_sql(statement)


def _referring(connection: Connection, table: str) -> list[str]:
    """Return the names of the tables that have a foreign key to `table`."""
    return sorted(set(connection.scalars(text(_REFERRING.format(table=table)))))


def _print_for_sqlite(migration: Migration) -> None:
    """Write the conversion to `localkv.v2` as an SQL script for SQLite.

    A script cannot drop and restore unknown triggers. So it fails if the table has triggers, or if enforced foreign
    keys refer to it.
    """
    table = _table(migration)
    _execute(
        migration,
        'CREATE TABLE {kv_check} (ok CONSTRAINT "the localkv has triggers or enforced foreign keys: upgrade it without'
        ' --sql, and with PRAGMA foreign_keys = OFF" CHECK (ok))',
        f"INSERT INTO {{kv_check}} SELECT NOT EXISTS ({_TRIGGERS.format(table=table)}) AND NOT"
        f" ((SELECT foreign_keys FROM pragma_foreign_keys) AND EXISTS ({_REFERRING.format(table=table)}))",
        *_COPY_ROWS,
        "DELETE FROM {kv} WHERE EXISTS (SELECT 1 FROM {kv_check})",  # the sqlite3 shell goes on after an error
        _ADD_COLUMN,
        *_RESTORE_ROWS,
        "DROP TABLE {kv_check}",
    )


def _table(migration: Migration) -> str:
    return migration.naming.name(LOCALKV.store, "kv").lower()


def _execute(migration: Migration, *statements: str) -> None:
    for statement in statements:
        migration.context.execute(migration.names(LOCALKV.store).render(statement))
