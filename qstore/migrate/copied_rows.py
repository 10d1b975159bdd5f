"""Restores what a copy of the rows leaves behind, for `repair`: sequences, and which messages no worker holds."""

from collections.abc import Iterator

from sqlalchemy import Connection, text

from qstore.backends.database.dialect import has_one_writer
from qstore.backends.database.inspection import inspect_store
from qstore.formats import ACTIVITY, ALL_FORMATS, LOCALQUEUE
from qstore.formats.naming import Naming
from qstore.migrate.activity import mount_and_name
from qstore.migrate.id_sequences import readable_tables_of_calls, sequence_behind

_HAS_FAILED = """
    m.attempt = (SELECT CASE outcome WHEN 'failed' THEN attempt END FROM {attempts}
                  WHERE queue = :queue AND message_id = m.id ORDER BY id DESC LIMIT 1)"""

# A lease that a worker has taken since the call was parked ends at another time.
_IS_PARKED = """
    EXISTS (SELECT 1 FROM {parked}
             WHERE queue = :queue AND message_id = m.id AND abs(until - m.visible_at / 1000.0) < 1)"""

_MARK_IN_FILE = """
        INSERT INTO {given_back} (id, attempt) SELECT id, attempt FROM {messages} AS m
         WHERE receipt_handle IS NOT NULL AND id NOT IN (SELECT id FROM {given_back}) AND """

_MARK_ON_SERVER = """
        UPDATE {messages} AS m SET given_back = attempt WHERE receipt_handle IS NOT NULL AND given_back = 0 AND """


def repair_copied_rows(connection: Connection, naming: Naming, store: str) -> Iterator[str]:
    """Repair a complete store whose rows come from another database. Yields a sentence for each change."""
    if not inspect_store(connection, naming, store).exists:
        return
    if store == ACTIVITY.store:
        yield from _continue_attempts(connection, naming)
    elif ALL_FORMATS[store].is_queue:
        yield from _repair_queue(connection, naming, store)


def _repair_queue(connection: Connection, naming: Naming, store: str) -> Iterator[str]:
    if found := mount_and_name(connection, naming, store):
        mount, queue = found
        yield from _continue_attempts(connection, mount)
        if store == LOCALQUEUE.store:
            yield from _mark_given_back(connection, naming, mount, queue)
    if sequence := sequence_behind(connection, naming, store):
        sequence.advance(connection)
        yield "new ids begin after the highest one"


def _continue_attempts(connection: Connection, mount: Naming) -> Iterator[str]:
    if sequence := sequence_behind(connection, mount, ACTIVITY.store):
        sequence.advance(connection)
        yield "new attempts in the history begin after the highest id"


def _mark_given_back(connection: Connection, naming: Naming, mount: Naming, queue: str) -> Iterator[str]:
    """Mark the messages of a localqueue that wait for a retry or are parked, so that they do not look leased."""
    tables = readable_tables_of_calls(connection, mount)
    if "attempts" not in tables:
        return
    condition = f"({_HAS_FAILED} OR {_IS_PARKED})" if "parked" in tables else _HAS_FAILED
    mark = _MARK_IN_FILE if has_one_writer(connection.dialect) else _MARK_ON_SERVER
    statement = naming.of(LOCALQUEUE.store, connection.dialect.name).render(mark)
    statement += mount.of(ACTIVITY.store, connection.dialect.name).render(condition)
    count = connection.execute(text(statement), {"queue": queue}).rowcount
    if count:
        yield f"marked {count:,} of the messages as delayed, because no worker holds them"
