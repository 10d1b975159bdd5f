"""Restores what a copy of the rows leaves behind, for `repair`: sequences, and which messages no worker holds."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy import Connection, inspect, text

from qstore.backends.access import may_read
from qstore.backends.database.inspection import inspect_store
from qstore.formats import ACTIVITY, ALL_FORMATS, LOCALQUEUE
from qstore.formats.activity import LATER_TABLES_WITH_QUEUES
from qstore.formats.format import DEAD_LETTERS
from qstore.formats.naming import Naming
from qstore.migrate.activity import ID_COLUMNS, mount_and_name

_TABLES_WITH_IDS = ("attempts", *(each.name for each in LATER_TABLES_WITH_QUEUES))

_ADVANCE_ON_SERVER = """
    SELECT setval(ids, :highest) FROM CAST(pg_get_serial_sequence(:table, :column) AS regclass) AS ids
     WHERE CASE WHEN has_sequence_privilege(ids, 'USAGE, SELECT')
       THEN coalesce(pg_sequence_last_value(ids), 0) < :highest ELSE false END"""

_HAS_SEQUENCE_IN_FILE = "SELECT 1 FROM sqlite_master WHERE name = :table AND sql LIKE '%AUTOINCREMENT%'"

_HAS_FAILED = """
    m.attempt = (SELECT CASE outcome WHEN 'failed' THEN attempt END FROM {attempts}
                  WHERE queue = :queue AND message_id = m.id ORDER BY id DESC LIMIT 1)"""

# A lease that a worker has taken since the call was parked ends at another time.
_IS_PARKED = """
    EXISTS (SELECT 1 FROM {parked}
             WHERE queue = :queue AND message_id = m.id AND abs(until - m.visible_at / 1000.0) < 1)"""

_MARK_GIVEN_BACK = {
    "sqlite": """
        INSERT INTO {given_back} (id, attempt) SELECT id, attempt FROM {messages} AS m
         WHERE receipt_handle IS NOT NULL AND id NOT IN (SELECT id FROM {given_back}) AND """,
    "postgresql": """
        UPDATE {messages} AS m SET given_back = attempt WHERE receipt_handle IS NOT NULL AND given_back = 0 AND """,
}


def repair_copied_rows(connection: Connection, naming: Naming, store: str) -> Iterator[str]:
    """Repair a complete store whose rows come from another database. Yields a sentence for each change."""
    if not inspect_store(connection, naming, store).exists:
        return
    if store == ACTIVITY.store:
        yield from _continue_attempts(connection, naming)
    elif ALL_FORMATS[store].is_queue:
        yield from _repair_queue(connection, naming, store)


def _repair_queue(connection: Connection, naming: Naming, store: str) -> Iterator[str]:
    column = ID_COLUMNS[store]
    ids = [_highest(connection, naming.of(store)[table], column) for table in ("messages", DEAD_LETTERS)]
    if found := mount_and_name(connection, naming, store):
        mount, queue = found
        existing = inspect(connection).get_table_names(schema=mount.schema)
        tables = [table for table in _TABLES_WITH_IDS if mount.name(ACTIVITY.store, table) in existing]
        tables = [table for table in tables if may_read(connection, mount.of(ACTIVITY.store)[table])]
        # A new call with the id of an ended one would get its history and its result.
        ids += [_highest(connection, mount.of(ACTIVITY.store)[table], "message_id", queue) for table in tables]
        yield from _continue_attempts(connection, mount)
        if store == LOCALQUEUE.store and "attempts" in tables:
            condition = f"({_HAS_FAILED} OR {_IS_PARKED})" if "parked" in tables else _HAS_FAILED
            statement = naming.of(store).render(_MARK_GIVEN_BACK[connection.dialect.name])
            statement += mount.of(ACTIVITY.store).render(condition)
            if count := connection.execute(text(statement), {"queue": queue}).rowcount:
                yield f"marked {count:,} of the messages as delayed, because no worker holds them"
    if _advance_sequence(connection, naming, store, "messages", column, max(ids)):
        yield "new ids begin after the highest one"


def _continue_attempts(connection: Connection, mount: Naming) -> Iterator[str]:
    attempts = mount.of(ACTIVITY.store)["attempts"]
    if not may_read(connection, attempts):
        return
    highest = _highest(connection, attempts, "id")
    if _advance_sequence(connection, mount, ACTIVITY.store, "attempts", "id", highest):
        yield "new attempts in the history begin after the highest id"


def _highest(connection: Connection, table: str, column: str, queue: str | None = None) -> int:
    query = f"SELECT max({column}) FROM {table}"  # noqa: S608  a quoted name
    if queue is not None:
        query += " WHERE queue = :queue"
    return connection.scalar(text(query), {"queue": queue}) or 0


def _advance_sequence(
    connection: Connection, naming: Naming, store: str, table: str, column: str, highest: int
) -> bool:
    """Let the new ids of a table begin after `highest`. False if they already do."""
    if connection.dialect.name == "postgresql":
        values = {"table": naming.of(store)[table], "column": column, "highest": highest}
        return bool(connection.execute(text(_ADVANCE_ON_SERVER), values).all())
    values = {"table": naming.name(store, table), "highest": highest}
    if not connection.scalar(text(_HAS_SEQUENCE_IN_FILE), values):
        return False
    last = connection.scalar(text("SELECT max(seq) FROM sqlite_sequence WHERE name = :table"), values) or 0
    if last >= highest:
        return False
    connection.execute(text("DELETE FROM sqlite_sequence WHERE name = :table"), values)
    connection.execute(text("INSERT INTO sqlite_sequence VALUES (:table, :highest)"), values)
    return True
