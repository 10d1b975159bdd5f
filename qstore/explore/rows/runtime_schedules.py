"""Read the schedules that are made at run time. Each query reads one range of keys, because there can be many."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from functools import cache, partial
from itertools import islice
from typing import Any, NamedTuple

from qstore.backends.database.dialect import Dialect
from qstore.calls.schedules import paging
from qstore.calls.schedules.keys import DUE, RECORDS, ScheduleId, due_prefix, parse_due_key, time_text
from qstore.calls.schedules.stored import Record
from qstore.common.validation import check_text
from qstore.errors import QstoreError
from qstore.explore.rows.columns import Column
from qstore.explore.rows.limits import Page
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.statements import PAGE_OF_VALUES, fetch
from qstore.localkv.interface import first_after

COLUMNS = (
    Column("task", "text"),
    Column("key", "text"),
    Column("cron", "text"),
    Column("every", "number"),
    Column("timezone", "text"),
    Column("arguments", "value"),
    Column("is_paused", "truth"),
    Column("next_tick", "instant"),
    Column("last_tick", "instant"),
    Column("last_call", "text"),
)


@cache
def _in_range(sql: Dialect) -> str:
    return f"FROM {{kv}} WHERE {sql.key_column} >= :start AND {sql.key_column} < :end"


class Overdue(NamedTuple):
    """The overdue ticks of a task. `queue` is None if the record of the earliest tick cannot be read."""

    task: str
    queue: str | None
    number: int
    earliest: datetime


def matching(
    localkv: Reader, task: str | None, prefix: str, *, after: str = "", size: int = PAGE_OF_VALUES
) -> Iterator[dict[str, Any]]:
    """Yield `COLUMNS` and `has_skipped`, sorted by task and key. `after`: the `Page.after` of the previous page."""
    for id, value in _matching_values(localkv, task, prefix, after, size):
        yield _described(id, value)


def _matching_values(
    localkv: Reader, task: str | None, prefix: str, after: str, size: int
) -> Iterator[tuple[ScheduleId, bytes]]:
    prefix = check_text("prefix", prefix, or_empty=True)
    previous = ScheduleId.of_record_key(RECORDS + check_text("after", after, or_empty=True))
    tasks = None if task is None else [check_text("task", task)]
    return paging.records(partial(_rows, localkv), tasks, prefix, size, previous)


def table(localkvs: Sequence[Reader], task: str | None, prefix: str) -> tuple[Sequence[Column], list[dict[str, Any]]]:
    """Return the columns and the rows of a data frame."""
    rows = [{"store": localkv.location.name} | row for localkv in localkvs for row in matching(localkv, task, prefix)]
    return (Column("store", "word"), *COLUMNS) if len(localkvs) > 1 else COLUMNS, rows


def page_after(localkv: Reader, task: str | None, prefix: str, after: str, most: int) -> Page:
    """Return a page whose `after` names its last schedule."""
    values = islice(_matching_values(localkv, task, prefix, after, most + 1), most + 1)
    rows = [_with_queue(id, value) for id, value in values]
    if len(rows) <= most:
        return Page(rows)
    last = ScheduleId(rows[most - 1]["task"], rows[most - 1]["key"])
    return Page(rows[:most], last.record_key.removeprefix(RECORDS))


def page_at(localkv: Reader, task: str | None, offset: int, most: int) -> Page:
    """Return a page whose `after` is the next offset, and so reveals no key."""
    beginning = RECORDS if task is None else ScheduleId(check_text("task", task), "").record_key
    rows = _rows(localkv, beginning, None, most + 1, offset)
    described = [_with_queue(ScheduleId.of_record_key(key), value) for key, value in rows[:most]]
    return Page(described, offset + most if len(rows) > most else None)


def task_names(localkv: Reader) -> list[str]:
    """Return the names of the tasks that have schedules."""
    return paging.task_names(partial(_rows, localkv))


def overdue(localkv: Reader, before: datetime) -> Iterator[Overdue]:
    """Count the ticks of each task that were due before a time."""
    sql = localkv.sql
    for key in paging.first_of_each_task(partial(_rows, localkv), DUE):
        id, time = parse_due_key(key)
        if time < time_text(before):
            end = due_prefix(id.task) + time_text(before)
            [(number,)] = fetch(localkv, f"SELECT count(*) {_in_range(sql)}", 0, start=key, end=end)[1]
            earliest = datetime.fromisoformat(time).replace(tzinfo=UTC)
            yield Overdue(id.task, _queue_of(localkv, id), number, earliest)


def due_queues(localkv: Reader) -> set[str | None]:
    """Return the queues of the tasks that have a schedule that is not paused."""
    first_keys = paging.first_of_each_task(partial(_rows, localkv), DUE)
    return {_queue_of(localkv, parse_due_key(key)[0]) for key in first_keys}


def _queue_of(localkv: Reader, id: ScheduleId) -> str | None:
    query = f"SELECT value FROM {{kv}} WHERE {localkv.sql.key_column} = :key"
    _, stored = fetch(localkv, query, 0, key=id.record_key)
    record = _record(id, stored[0][0]) if stored else None
    return record.queue if record else None


def definition_of(row: dict[str, Any]) -> str:
    """Return the timetable of a schedule as text."""
    if row["cron"] is not None:
        return f"{row['cron']} in {row['timezone'] or 'UTC'}"
    return "unreadable" if row["every"] is None else f"every {row['every']:.15g} s"


def _rows(localkv: Reader, beginning: str, after: str | None, size: int, offset: int = 0) -> list[Any]:
    sql = localkv.sql
    query = f"SELECT {sql.key_column}, value {_in_range(sql)} AND {sql.key_column} <> :after"
    query += f" ORDER BY {sql.key_column} LIMIT :size OFFSET :offset"
    limits = {"start": after or beginning, "end": first_after(beginning), "after": after or ""}
    return list(fetch(localkv, query, 0, **limits, size=size, offset=offset)[1])


def _record(id: ScheduleId, value: bytes) -> Record | None:
    try:
        return Record.read(id, bytes(value))
    except QstoreError:
        return None


def _with_queue(id: ScheduleId, value: bytes) -> dict[str, Any]:
    """Return a row of a page. It also has the stored name of its `queue`, or None if the record is damaged."""
    record = _record(id, value)
    return _described(id, value) | {"queue": record.queue if record else None}


def _described(id: ScheduleId, value: bytes) -> dict[str, Any]:
    """Return a row. A damaged record is listed too, so that an operator can remove it."""
    record = _record(id, value)
    if record is None:
        known = {"task": id.task, "key": id.key, "is_paused": False, "has_skipped": False}
        return {column.name: None for column in COLUMNS} | known
    status = record.status(id)
    row = {column.name: getattr(status, column.name) for column in COLUMNS}
    return row | {"last_call": record.last_run or record.last_call, "has_skipped": record.has_skipped}
