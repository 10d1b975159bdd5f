"""Lock messages and read their state, so that a change can depend on it. On SQLite, the write lock is enough."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import LIMIT_LOCK_WAIT, SERVER_MILLISECONDS, SERVER_NOW, Statement
from qstore.clock import milliseconds
from qstore.queues.ids import chosen, is_chosen, ranges


class MessageState(NamedTuple):
    """The state of a message, without regard to its group, and the number of its deliveries."""

    name: str
    """`ready`, `delayed`, `in flight` or `stuck`."""
    attempt: int


def _in_transport(now: str, attempts_table: str) -> Statement:
    return Statement(f"""
    SELECT CASE WHEN locked_by IS NULL OR lock_expiry < {now} THEN 'ready' WHEN lock_expiry IS NULL THEN 'stuck'
             WHEN locked_by = '__parked__' THEN 'delayed' ELSE 'in flight' END,
           CASE WHEN locked_by <> '__parked__' THEN 1 ELSE 0 END + coalesce(
             (SELECT attempts FROM {attempts_table} AS g WHERE g.group_id = m.group_id AND tried_seq = m.seq), 0)
      FROM {{messages}} AS m WHERE seq = CAST(:id AS bigint)
""")


def _in_localqueue(now: str, is_given_back: str) -> Statement:
    return Statement(f"""
    SELECT CASE WHEN visible_at <= {now} THEN 'ready'
             WHEN receipt_handle IS NULL OR {is_given_back} THEN 'delayed' ELSE 'in flight' END, attempt
      FROM {{messages}} AS m WHERE id = CAST(:id AS bigint)
""")


# The keys of these dicts are the column with the ids.
_STATE_ON_SQLITE = {
    "seq": _in_transport(":now", "{group_schedule}"),
    "id": _in_localqueue(
        ":now", "EXISTS (SELECT 1 FROM {given_back} AS g WHERE g.id = m.id AND abs(g.attempt) = m.attempt)"
    ),
}
_STATE_ON_SERVER = {
    "seq": _in_transport(SERVER_NOW, "{groups}"),
    "id": _in_localqueue(SERVER_MILLISECONDS, "given_back <> 0 AND abs(given_back) = attempt"),
}
_LOCK = {
    "seq": Statement(f"""
        SELECT 1 FROM {{groups}} WHERE group_id = (SELECT group_id FROM {{messages}} WHERE seq = CAST(:id AS bigint))
           AND {LIMIT_LOCK_WAIT} FOR NO KEY UPDATE
    """),
    "id": Statement(f"SELECT 1 FROM {{messages}} WHERE id = CAST(:id AS bigint) AND {LIMIT_LOCK_WAIT} FOR UPDATE"),
}
_DEAD_ON_SQLITE = {
    key: Statement(f"SELECT {key} FROM {{dead_letters}} WHERE {key} BETWEEN :first AND :last AND dead_at <= :dead_by")
    for key in _LOCK
}
_DEAD_ON_SERVER = {
    key: Statement(f"""
        SELECT {key} FROM {{dead_letters}} WHERE {is_chosen(key)} AND dead_at <= CAST(:dead_by AS double precision)
           AND {LIMIT_LOCK_WAIT} ORDER BY {key} FOR UPDATE
    """)
    for key in _LOCK
}


def lock_message(tx: Transaction, dialect: str, key: str, id: int) -> MessageState | None:
    """Lock a message, and return its state. None if it does not exist. Call this in `tx.atomic()`."""
    if dialect == "postgresql":
        tx.rows(_LOCK[key], id=id)  # a statement of its own: the next one sees what the last holder has committed
        row = tx.row(_STATE_ON_SERVER[key], id=id)
    else:
        row = tx.row(_STATE_ON_SQLITE[key], id=id, now=tx.now() if key == "seq" else milliseconds(tx.now()))
    return None if row is None else MessageState(*row)


def lock_dead_letters(tx: Transaction, dialect: str, key: str, ids: Sequence[int], dead_by: float) -> list[int]:
    """Lock and return those dead letters that were already dead at an epoch second. Call this in `tx.atomic()`."""
    dead_by *= 1 if key == "seq" else 1000
    if dialect == "postgresql":
        return [id for (id,) in tx.rows(_DEAD_ON_SERVER[key], **chosen(ids), dead_by=dead_by)]
    return [
        id
        for first, last in ranges(ids)
        for (id,) in tx.rows(_DEAD_ON_SQLITE[key], first=first, last=last, dead_by=dead_by)
    ]
