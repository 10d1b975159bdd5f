"""Finds the sequences that would give out ids that are in use, and moves them.

A copy of the rows, a restore or logical replication leaves a sequence behind. A new message then collides with a stored
one, or gets the history and the result of an ended call.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from sqlalchemy import Connection, Row, inspect, text

from qstore.backends.access import may_read
from qstore.errors import InvalidInput
from qstore.formats import ACTIVITY, ALL_FORMATS
from qstore.formats.activity import LATER_TABLES_WITH_QUEUES
from qstore.formats.format import DEAD_LETTERS
from qstore.formats.naming import MYSQL, Naming
from qstore.migrate import cancelled_ids
from qstore.migrate.activity import ID_COLUMNS, mount_and_name

_TABLES_WITH_IDS = ("attempts", *(table.name for table in LATER_TABLES_WITH_QUEUES))

_SEQUENCE_ON_POSTGRESQL = """
    SELECT name, has_sequence_privilege(name, 'SELECT') AS may_select, has_sequence_privilege(name, 'USAGE') AS may_use,
           has_sequence_privilege(name, 'UPDATE') AS may_update
      FROM pg_get_serial_sequence(:table, :column) AS name"""

# To a role without SELECT, a restarted sequence looks unused. `nextval` shows whether it is really behind.
_ADVANCE_ON_POSTGRESQL = """
    SELECT setval(name, :highest) FROM CAST(CAST(:name AS text) AS regclass) AS name WHERE nextval(name) <= :highest"""

# SHOW CREATE TABLE omits the counter in the mode ANSI.
_NEXT_ID_ON_MYSQL = """
    SELECT auto_increment FROM information_schema.tables
     WHERE table_schema = coalesce(:schema, database()) AND table_name = :table"""

# MySQL would cache the counter for a day. MariaDB has no such cache, and skips these comments.
_BYPASS_CACHE = (
    "/*!80000 SET @qstore_expiry = @@information_schema_stats_expiry, information_schema_stats_expiry = 0 */"
)
_RESTORE_CACHE = "/*!80000 SET information_schema_stats_expiry = @qstore_expiry */"

_HAS_SEQUENCE_IN_FILE = "SELECT 1 FROM sqlite_master WHERE name = :table AND sql LIKE '%AUTOINCREMENT%'"


@dataclass(frozen=True)
class IdSequence:
    """The sequence of a column of ids."""

    naming: Naming
    store: str
    table: str
    column: str
    highest: int = 0
    """The highest id that is in use."""

    def last(self, connection: Connection) -> int | None:
        """Return the id before the next one. None if the table has no sequence that the role may read."""
        return _COUNTERS[connection.dialect.name].last(connection, self)

    def is_behind(self, connection: Connection) -> bool:
        """Whether new ids would be in use already. False if the table has no sequence that the role may read."""
        if self.highest <= 0:
            return False
        last = self.last(connection)
        return last is not None and last < self.highest

    def advance(self, connection: Connection) -> None:
        """Let new ids begin after `highest`. InvalidInput if the role may not change the sequence."""
        _COUNTERS[connection.dialect.name].advance(connection, self)

    def quoted_table(self, connection: Connection) -> str:
        """Return the name of the table for a statement."""
        return self.naming.of(self.store, connection.dialect.name)[self.table]


class _Counter(NamedTuple):
    """How a database reads and moves a sequence."""

    last: Callable[[Connection, IdSequence], int | None]
    """Returns the id before the next one."""
    advance: Callable[[Connection, IdSequence], None]


def _last_in_file(connection: Connection, ids: IdSequence) -> int | None:
    values = {"table": ids.naming.name(ids.store, ids.table)}
    if not connection.scalar(text(_HAS_SEQUENCE_IN_FILE), values):
        return None
    return connection.scalar(text("SELECT max(seq) FROM sqlite_sequence WHERE name = :table"), values) or 0


def _advance_in_file(connection: Connection, ids: IdSequence) -> None:
    values = {"table": ids.naming.name(ids.store, ids.table), "highest": ids.highest}
    connection.execute(text("DELETE FROM sqlite_sequence WHERE name = :table"), values)
    connection.execute(text("INSERT INTO sqlite_sequence VALUES (:table, :highest)"), values)


def _last_on_postgresql(connection: Connection, ids: IdSequence) -> int | None:
    sequence = _on_postgresql(connection, ids)
    if sequence.may_select:
        # After ALTER SEQUENCE … RESTART, `last_value` is the next id, and `pg_sequence_last_value` is NULL.
        query = f"SELECT last_value - CAST(NOT is_called AS integer) FROM {sequence.name}"  # noqa: S608  quoted by the server
        return int(connection.execute(text(query)).scalar_one())
    if sequence.may_use:
        query = "SELECT coalesce(pg_sequence_last_value(CAST(CAST(:name AS text) AS regclass)), 0)"
        return int(connection.execute(text(query), {"name": sequence.name}).scalar_one())
    return None


def _advance_on_postgresql(connection: Connection, ids: IdSequence) -> None:
    sequence = _on_postgresql(connection, ids)
    if not sequence.may_update:
        raise InvalidInput(
            "bind",
            f"the sequence {sequence.name} must be moved beyond {ids.highest:,}, but this role may not change it."
            f" Repair as the owner of the tables, or run GRANT UPDATE ON SEQUENCE {sequence.name} TO this role",
        )
    values = {"name": sequence.name, "highest": ids.highest}
    connection.execute(text(_ADVANCE_ON_POSTGRESQL), values)


def _on_postgresql(connection: Connection, ids: IdSequence) -> Row[Any]:
    values = {"table": ids.quoted_table(connection), "column": ids.column}
    return connection.execute(text(_SEQUENCE_ON_POSTGRESQL), values).one()


def _last_on_mysql(connection: Connection, ids: IdSequence) -> int:
    values = {"schema": ids.naming.schema, "table": ids.naming.name(ids.store, ids.table)}
    connection.exec_driver_sql(_BYPASS_CACHE)
    try:
        next_id = connection.scalar(text(_NEXT_ID_ON_MYSQL), values)
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql(_RESTORE_CACHE)
    return int(next_id or 1) - 1


def _advance_on_mysql(connection: Connection, ids: IdSequence) -> None:
    connection.exec_driver_sql(f"ALTER TABLE {ids.quoted_table(connection)} AUTO_INCREMENT = {ids.highest + 1}")


_COUNTERS = {
    "sqlite": _Counter(_last_in_file, _advance_in_file),
    "postgresql": _Counter(_last_on_postgresql, _advance_on_postgresql),
    **dict.fromkeys(MYSQL, _Counter(_last_on_mysql, _advance_on_mysql)),
}


def sequence_behind(connection: Connection, naming: Naming, store: str) -> IdSequence | None:
    """Return the sequence of a complete store if it would give out ids that are in use."""
    sequence = _sequence(connection, naming, store)
    return sequence if sequence and sequence.is_behind(connection) else None


def readable_tables_of_calls(connection: Connection, mount: Naming) -> list[str]:
    """Return the tables of the activity store that have ids of messages, and that the current role may read."""
    existing = inspect(connection).get_table_names(schema=mount.schema)
    tables = [table for table in _TABLES_WITH_IDS if mount.name(ACTIVITY.store, table) in existing]
    return [table for table in tables if may_read(connection, mount.of(ACTIVITY.store)[table])]


def _sequence(connection: Connection, naming: Naming, store: str) -> IdSequence | None:
    if ALL_FORMATS[store].is_queue:
        return IdSequence(naming, store, "messages", ID_COLUMNS[store], _highest_of_queue(connection, naming, store))
    if store != ACTIVITY.store:
        return None
    attempts = naming.of(store, connection.dialect.name)["attempts"]
    if not may_read(connection, attempts):
        return None
    return IdSequence(naming, store, "attempts", "id", _highest(connection, attempts, "id"))


def _highest_of_queue(connection: Connection, naming: Naming, store: str) -> int:
    """Return the highest id of a queue's messages, dead letters and ended calls, as far as the role may read them."""
    dialect = connection.dialect.name
    tables = [naming.of(store, dialect)[table] for table in ("messages", DEAD_LETTERS)]
    ids = [_highest(connection, table, ID_COLUMNS[store]) for table in tables if may_read(connection, table)]
    if found := mount_and_name(connection, naming, store):
        mount, queue = found
        for table in readable_tables_of_calls(connection, mount):
            ids.append(_highest(connection, mount.of(ACTIVITY.store, dialect)[table], "message_id", queue))
        ids.append(cancelled_ids.highest_id(connection, mount, queue))
    return max(ids, default=0)


def _highest(connection: Connection, table: str, column: str, queue: str | None = None) -> int:
    query = f"SELECT max({column}) FROM {table}"  # noqa: S608  a quoted name
    if queue is not None:
        query += " WHERE queue = :queue"
    return connection.scalar(text(query), {"queue": queue}) or 0
