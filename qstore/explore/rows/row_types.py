"""The kinds of rows that a view shows, with the SQL of their columns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from qstore.discovery import StoreLocation
from qstore.explore.rows import states
from qstore.explore.rows.columns import Column, Kind
from qstore.explore.rows.states import between, microseconds
from qstore.stores import LOCALKV, LOCALQUEUE, TRANSPORT

Payload = Literal["bytes", "text", "json"]


@dataclass(frozen=True, slots=True)
class _Kind:
    """A kind of data frame: its store, the SQL source of its rows, the column that orders them, and all columns."""

    store: str
    source: str
    key: str
    columns: tuple[Column, ...]
    order: str = ""
    """The order, if it is not that of the key."""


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
        # One pass over both tables. A join would need an index that the files of other programs do not have.
        f"""(SELECT group_id, priority, last_claimed_at, messages, coalesce(held, free) AS head, locked_by, lock_expiry,
          CASE WHEN has_row = 0 THEN 'orphaned' WHEN messages = 0 THEN 'empty' WHEN in_flight > 0 THEN 'in flight'
            WHEN held IS NOT NULL THEN 'delayed' WHEN free IS NULL THEN 'stuck' ELSE 'ready' END AS state
        FROM (SELECT group_id, max(priority) AS priority, max(last_claimed_at) AS last_claimed_at,
            count(seq) AS messages, count(*) - count(seq) AS has_row,
            min(CASE WHEN state IN ('in flight', 'delayed') THEN seq END) AS held,
            min(CASE WHEN state = 'ready' THEN seq END) AS free,
            count(CASE WHEN state = 'in flight' THEN 1 END) AS in_flight,
            max(CASE WHEN state IN ('in flight', 'delayed') THEN locked_by END) AS locked_by,
            max(CASE WHEN state IN ('in flight', 'delayed') THEN lock_expiry END) AS lock_expiry
          FROM (SELECT group_id, seq, locked_by, lock_expiry, {states.STORED} AS state,
              NULL AS priority, NULL AS last_claimed_at FROM {{messages}}
            UNION ALL SELECT group_id, NULL, NULL, NULL, NULL, priority, last_claimed_at FROM {{groups}}) AS s
          GROUP BY group_id) AS m) AS grouped""",
        "group_id",
        (
            Column("group_id", "text"),
            Column("state", "word"),
            Column("messages", "integer"),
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
        " WHEN state = 'ready' THEN 2 ELSE 3 END, coalesce(grouped.last_claimed_at, 0), grouped.group_id",
    ),
    "queue": _Kind(
        LOCALQUEUE.name,
        "{messages} AS m",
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
        "<key column>",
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

VERSION = Column("version", "text")
"""The last column of keys, if one of the stores has the format `localkv.v2`."""

NO_VERSION = replace(VERSION, sql="CAST(NULL AS <text type>)")
"""The column `version` for the keys of a `localkv.v1`, which is always NULL."""


def name_column(places: Sequence[StoreLocation]) -> str | None:
    """Return the column with the name of each row's store, for stores of one kind. None if the rows need none."""
    if places[0].label:
        return "queue"
    return "store" if len(places) > 1 else None


def columns_of(kind: str, payload: Payload | None) -> list[Column]:
    """Return the columns of a kind of data frame. With `payload=None`, the payload is left out."""
    stored: Kind = "bytes" if payload == "bytes" else "payload"
    return [
        replace(each, kind=stored) if each.kind == "payload" else each
        for each in KINDS[kind].columns
        if each.kind != "payload" or payload is not None
    ]
