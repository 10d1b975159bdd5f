"""Read the rows for data frames. Each page of rows is a query of its own, which continues after the last key.

So no transaction stays open between two pages.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Literal

from qstore.backends.database.dialects import has_one_writer
from qstore.backends.sql import Statement
from qstore.explore import states
from qstore.explore.columns import Column, Kind, Rows
from qstore.explore.reading import Reader
from qstore.explore.states import between, microseconds
from qstore.localkv.interface import first_after
from qstore.naming import Names
from qstore.stores import LOCALKV, LOCALQUEUE, STORES, TRANSPORT
from qstore.validation import check_text

Payload = Literal["bytes", "text", "json"]

PAGE = 10_000
"""The number of rows in a page."""

PAGE_OF_VALUES = 500
"""The number of rows in a page with the values of keys, because a value can have several megabytes."""


@dataclass(frozen=True, slots=True)
class _Kind:
    """A kind of data frame: its store, the SQL source of its rows, the column that orders them, and all columns."""

    store: str
    source: str
    key: str
    columns: tuple[Column, ...]
    order: str = ""
    """The order, if it is not that of the key. Then all rows are read at once."""


def _time_left(column: str, per_second: int, when: str) -> str:
    return f"CASE WHEN {when} THEN {between(NOW, microseconds(column, per_second))} END"


def _age(column: str, per_second: int) -> str:
    return between(microseconds(column, per_second), NOW)


NOW = ":now_microseconds"


_HELD = "locked_by IS NOT NULL AND lock_expiry IS NOT NULL"

KINDS = {
    "messages": _Kind(
        TRANSPORT.name,
        "{messages} AS m",
        "seq",
        (
            Column("seq", "integer"),
            Column("group_id", "text"),
            Column("state", "word", states.MESSAGE),
            Column("event", "payload"),
            Column("locked_by", "text"),
            Column("lock_expiry", "instant", microseconds("lock_expiry", 1)),
            Column("lease_left", "duration", _time_left("lock_expiry", 1, _HELD)),
        ),
    ),
    "groups": _Kind(
        TRANSPORT.name,
        f"""(SELECT ids.group_id, g.priority, g.last_claimed_at, m.messages, m.head, m.locked_by, m.lock_expiry,
          CASE WHEN g.group_id IS NULL THEN 'orphaned' WHEN m.messages IS NULL THEN 'empty'
            WHEN m.in_flight > 0 THEN 'in flight' WHEN m.delayed > 0 THEN 'delayed' WHEN m.head IS NULL THEN 'stuck'
            ELSE 'ready' END AS state
        FROM (SELECT group_id FROM {{groups}} UNION SELECT group_id FROM {{messages}}) AS ids
        LEFT JOIN {{groups}} AS g ON g.group_id = ids.group_id
        LEFT JOIN (SELECT group_id, count(*) AS messages,
            coalesce(min(CASE WHEN state IN ('in flight', 'delayed') THEN seq END),
              min(CASE WHEN state <> 'stuck' THEN seq END)) AS head,
            sum(CASE WHEN state = 'in flight' THEN 1 ELSE 0 END) AS in_flight,
            sum(CASE WHEN state = 'delayed' THEN 1 ELSE 0 END) AS delayed,
            max(CASE WHEN state IN ('in flight', 'delayed') THEN locked_by END) AS locked_by,
            max(CASE WHEN state IN ('in flight', 'delayed') THEN lock_expiry END) AS lock_expiry
          FROM (SELECT group_id, seq, locked_by, lock_expiry, {states.STORED} AS state FROM {{messages}}) AS s
          GROUP BY group_id) AS m ON m.group_id = ids.group_id) AS grouped""",
        "group_id",
        (
            Column("group_id", "text"),
            Column("state", "word"),
            Column("messages", "integer", "coalesce(messages, 0)"),
            Column("head", "integer"),
            Column("priority", "integer"),
            Column(
                "last_claimed_at",
                "instant",
                f"CASE WHEN last_claimed_at > 0 THEN {microseconds('last_claimed_at', 1)} END",
            ),
            Column(
                "age",
                "duration",
                f"CASE WHEN last_claimed_at > 0 THEN {_age('last_claimed_at', 1)} END",
            ),
            Column("locked_by", "text"),
            Column("lock_expiry", "instant", microseconds("lock_expiry", 1)),
            Column("lease_left", "duration", _time_left("lock_expiry", 1, "lock_expiry IS NOT NULL")),
        ),
        # The groups that have been blocked longest come first, and those without messages last.
        order="CASE WHEN state IN ('orphaned', 'stuck') THEN 0 WHEN state IN ('in flight', 'delayed') THEN 1"
        " WHEN state = 'ready' THEN 2 ELSE 3 END, last_claimed_at, group_id",
    ),
    "queue": _Kind(
        LOCALQUEUE.name,
        "{messages}",
        "id",
        (
            Column("id", "integer"),
            Column("state", "word", states.QUEUED),
            Column("payload_type", "text"),
            Column("payload", "payload", "payload_data"),
            Column("enqueued_at", "instant", microseconds("enqueued_at", 1000)),
            Column("age", "duration", _age("enqueued_at", 1000)),
            Column("visible_at", "instant", microseconds("visible_at", 1000)),
            Column("lease_left", "duration", _time_left("visible_at", 1000, "visible_at > :now")),
            Column("attempt", "integer"),
            Column("receipt_handle", "text"),
        ),
    ),
    "dead_messages": _Kind(
        TRANSPORT.name,
        "{dead_letters}",
        "seq",
        (
            Column("seq", "integer"),
            Column("group_id", "text"),
            Column("reason", "text"),
            Column("attempts", "integer"),
            Column("dead_at", "instant", microseconds("dead_at", 1)),
            Column("priority", "integer"),
            Column("event", "payload"),
        ),
    ),
    "dead_queue": _Kind(
        LOCALQUEUE.name,
        "{dead_letters}",
        "id",
        (
            Column("id", "integer"),
            Column("reason", "text"),
            Column("attempts", "integer"),
            Column("dead_at", "instant", microseconds("dead_at", 1000)),
            Column("enqueued_at", "instant", microseconds("enqueued_at", 1000)),
            Column("payload_type", "text"),
            Column("payload", "payload", "payload_data"),
        ),
    ),
    "keys": _Kind(
        LOCALKV.name,
        "{kv}",
        "key",
        (
            Column("key", "text"),
            Column("state", "word", states.KEY),
            Column("size", "integer", "length(value)"),
            Column("value", "payload"),
            Column("expires_at", "instant", microseconds("expires_at", 1000)),
            Column("ttl_left", "duration", _time_left("expires_at", 1000, "expires_at IS NOT NULL")),
        ),
    ),
}


def temporary_views(store: str, names: Names) -> tuple[str, ...]:
    """Return the statements that create the views `qstore_<kind>_view` of a store. Only SQLite has them.

    Times are UTC texts, and durations are seconds.
    """
    now = "((julianday('now') - 2440587.5) * 86400.0)"
    stored_now = now if STORES[store].in_seconds else f"CAST({now} * 1000 AS INTEGER)"
    views = []
    for kind, wanted in KINDS.items():
        if wanted.store == store:
            columns = ", ".join(f"{_in_view(each)} AS {each.name}" for each in wanted.columns)
            text = f"CREATE TEMP VIEW qstore_{kind}_view AS SELECT {columns} FROM {wanted.source}"
            text = text.replace(":now_microseconds", f"CAST({now} * 1000000 AS INTEGER)").replace(":now", stored_now)
            views.append(names.render(text))
    return tuple(views)


def _in_view(column: Column) -> str:
    sql = column.sql or column.name
    if column.kind == "instant":
        return f"strftime('%Y-%m-%d %H:%M:%f', ({sql}) / 1000000.0, 'unixepoch')"
    return f"({sql}) / 1000000.0" if column.kind == "duration" else sql


def columns_of(kind: str, payload: Payload | None) -> list[Column]:
    """Return the columns of a kind of data frame. With `payload=None`, the payload is left out."""
    stored: Kind = "bytes" if payload == "bytes" else "payload"
    return [
        replace(each, kind=stored) if each.kind == "payload" else each
        for each in KINDS[kind].columns
        if each.kind != "payload" or payload is not None
    ]


def pages_of(
    kind: str, reader: Reader, payload: Payload | None, prefix: str, size: int, after: int | None = None
) -> Iterator[Rows]:
    """Yield pages of at most `size` rows, in order of their key. If there are no rows, yield one empty page.

    `after`: begin after this key.
    """
    if kind in ("dead_messages", "dead_queue") and not reader.place.has_dead_letters():
        yield []
        return
    if KINDS[kind].order:
        rows = _page(kind, reader, payload, _Range(), None, None)[1]
        yield from (rows[first : first + size] for first in range(0, len(rows) or 1, size))
        return
    if kind == "keys" and payload is not None:
        size = min(size, PAGE_OF_VALUES)
    within = _Range(check_text("prefix", prefix, or_empty=True), first_after(prefix) if prefix else None, after)
    now: float | None = None
    while True:
        now, rows = _page(kind, reader, payload, within, now, size)
        if rows or within.after is None:
            yield rows
        if len(rows) < size:
            return
        within = replace(within, after=rows[-1][0])


@dataclass(frozen=True, slots=True)
class _Range:
    """The keys to read: those with a prefix, and after the last key of the previous page.

    `end` is the first text that is greater than all texts with the prefix.
    """

    prefix: str = ""
    end: str | None = None
    after: Any = None


def _page(
    kind: str, reader: Reader, payload: Payload | None, within: _Range, now: float | None, size: int | None
) -> tuple[float, Rows]:
    wanted = KINDS[kind]
    with reader.place.reading() as connection:
        now = reader.now(connection) if now is None else now
        conditions = (within.prefix != "", within.end is not None, within.after is not None)
        query = _query(kind, payload, *conditions, size is not None, has_one_writer(connection.dialect))
        result = connection.execute(
            query.clause(reader.place.naming.of(wanted.store)),
            {
                "now": reader.to_store_time(now),
                "now_microseconds": int(now * 1_000_000),
                "prefix": within.prefix,
                "end": within.end,
                "after": within.after,
                "size": size,
            },
        )
        rows: Rows = result.cursor.fetchall()  # SQLAlchemy's Row objects would cost a second per million rows
        result.close()
    return now, rows


@cache
def _query(
    kind: str, payload: Payload | None, prefixed: bool, ended: bool, after: bool, limited: bool, one_writer: bool
) -> Statement:
    wanted = KINDS[kind]
    columns = ", ".join(_selected(each, one_writer) for each in columns_of(kind, payload))
    after_key = "CAST(:after AS TEXT)" if one_writer and kind == "keys" else ":after"
    conditions = [
        f"{wanted.key} {condition}"
        for asked, condition in ((prefixed, ">= :prefix"), (ended, "< :end"), (after, f"> {after_key}"))
        if asked
    ]
    where = f" WHERE {' AND '.join(conditions)}" if conditions else ""
    limit = " LIMIT :size" if limited else ""
    return Statement(f"SELECT {columns} FROM {wanted.source}{where} ORDER BY {wanted.order or wanted.key}{limit}")


def _selected(column: Column, one_writer: bool) -> str:
    sql = column.sql or column.name
    if one_writer and column.kind in ("text", "payload", "bytes"):
        sql = f"CAST({sql} AS BLOB)"  # as text, a single value that is not UTF-8 would make the query fail
    return f"{sql} AS {column.name}"
