"""The operations that add rows to the activity store on MySQL and MariaDB. `operations.py` has all others.

A name in a primary key has fewer characters there than `records.py` allows.
"""

from collections.abc import Sequence
from functools import cache
from operator import itemgetter

from qstore.activity import operations, revision
from qstore.activity.records import TASK_PAUSE, Values
from qstore.backends.database.dialect import Dialect, time_as_text
from qstore.backends.database.transaction import Transaction
from qstore.backends.mysql.transaction import on_mysql
from qstore.backends.sql import BatchStatement, Statement
from qstore.errors import InvalidInput
from qstore.formats.mysql import KIND_LENGTH, QUEUE_LENGTH, WORKER_ID_LENGTH

_ADD_TOTAL = Statement("""
    INSERT INTO {totals} (minute, queue, kind, succeeded, failed, total_duration, longest_duration)
    VALUES (:minute, :queue, :kind, :succeeded, :failed, :total_duration, :longest_duration)
    ON DUPLICATE KEY UPDATE succeeded = succeeded + :succeeded, failed = failed + :failed,
       total_duration = total_duration + :total_duration,
       longest_duration = greatest(longest_duration, :longest_duration)""")

_NOTE_BACKLOG = Statement("""
    INSERT INTO {totals} (minute, queue, kind, backlog) VALUES (:minute, :queue, '', :backlog)
    ON DUPLICATE KEY UPDATE backlog = :backlog""")

_NOTE_WORKER = Statement("""
    REPLACE INTO {workers} (worker_id, queues, started_at, seen_at, version, kinds, schedules, messages)
    VALUES (:worker_id, :queues, :started_at, :now, :version, :kinds, :schedules, :messages)""")

_PAUSE = Statement("""
    INSERT INTO {pauses} (queue, reason, paused_at) VALUES (:queue, :reason, :now)
    ON DUPLICATE KEY UPDATE reason = CASE char_length(:reason) WHEN 0 THEN reason ELSE :reason END""")


def record(tx: Transaction, sql: Dialect, row: Values) -> None:
    """Add an attempt that ends now."""
    record_many(tx, sql, [row])


def record_many(tx: Transaction, sql: Dialect, rows: Sequence[Values]) -> None:
    """Add attempts that end now."""
    _check_queues(rows)
    columns = operations.attempt_columns(tx, sql, rows)
    values = []
    for row in rows:
        times = {"started_at": round(row["duration"] * 1e6), "sent_at": sql.epoch_value(row["sent_at"])}
        values.append(itemgetter(*columns)(row | times))
    on_mysql(tx).change_many(_many("INSERT INTO {attempts}", columns), values)


def note_ended(tx: Transaction, sql: Dialect, rows: Sequence[Values], target: object) -> None:
    """Add or replace calls that end now. `target`: the database, for an error."""
    _check_queues(rows)
    revision.require_calls(tx, sql, target)
    statement = _many("REPLACE INTO {calls}", operations.CALL_COLUMNS)
    on_mysql(tx).change_many(statement, operations.call_rows(tx, sql, rows))


def add_totals(tx: Transaction, sql: Dialect, rows: Sequence[Values]) -> None:
    """Add to the totals of the current minute, in the order of `rows`. A long kind is cut."""
    _check_queues(rows)
    minute = sql.minute_binds(tx)
    for row in rows:
        tx.change(_ADD_TOTAL, **minute, **row | {"kind": row["kind"][:KIND_LENGTH]})


def note_backlog(tx: Transaction, sql: Dialect, queue: str, count: int) -> None:
    """Set the backlog of the current minute."""
    _check_length("queue", queue, QUEUE_LENGTH)
    tx.change(_NOTE_BACKLOG, queue=queue, backlog=count, **sql.minute_binds(tx))


def note_worker(tx: Transaction, sql: Dialect, row: Values) -> None:
    """Write the row of a worker."""
    _check_length("worker_id", row["worker_id"], WORKER_ID_LENGTH)
    tx.change(_NOTE_WORKER, **operations.worker_values(tx, sql, row))


def pause(tx: Transaction, sql: Dialect, queue: str, reason: str, target: str) -> None:
    """Pause a queue. A paused queue keeps its `paused_at`. `target`: the name of the database in an error."""
    if queue.startswith(TASK_PAUSE):
        _check_length("task", queue.removeprefix(TASK_PAUSE), QUEUE_LENGTH - len(TASK_PAUSE))
    queue = operations.name_to_pause(tx, sql, queue, target)
    tx.change(_PAUSE, queue=queue, reason=reason, now=time_as_text(tx.now()))


@cache
def _many(start: str, columns: tuple[str, ...]) -> BatchStatement:
    """Return an INSERT of many rows. `started_at` takes microseconds before now, which saves reading the clock."""
    ago = "utc_timestamp(6) - INTERVAL %s MICROSECOND"
    row = ", ".join(ago if column == "started_at" else "%s" for column in columns)
    return BatchStatement(f"{start} ({', '.join(columns)}) VALUES <rows>", f"({row})")


def _check_queues(rows: Sequence[Values]) -> None:
    for row in rows:
        _check_length("queue", row["queue"], QUEUE_LENGTH)


def _check_length(field: str, name: str, at_most: int) -> None:
    """Refuse a name that does not fit its column. A server that is not in strict mode would cut it."""
    if len(name) > at_most:
        raise InvalidInput(field, f"expected at most {at_most} characters on MySQL, found {len(name):,}")
