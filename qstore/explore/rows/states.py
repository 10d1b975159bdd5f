"""SQL expressions for the state of a row, for SQLite and PostgreSQL. `:now` is in the time unit of the store."""

from __future__ import annotations

from typing import NamedTuple

from qstore.queues.cancelling import STUB_HOLDER

OF_TRANSPORT = ("ready", "waiting", "in flight", "delayed", "stuck", "orphaned")
OF_LOCALQUEUE = ("ready", "in flight", "delayed")

STORED = """CASE WHEN locked_by IS NULL THEN 'ready' WHEN lock_expiry IS NULL THEN 'stuck'
      WHEN lock_expiry < :now THEN 'ready' WHEN locked_by = '__parked__' THEN 'delayed' ELSE 'in flight' END"""
"""The state of a message in the transport, without its group. stuck: locked without an expiry, so no worker can claim
it."""

WAITS = """EXISTS (SELECT 1 FROM {messages} AS o WHERE o.group_id = m.group_id AND o.seq <> m.seq
        AND (o.locked_by IS NULL OR o.lock_expiry IS NOT NULL)
        AND (o.seq < m.seq OR o.locked_by IS NOT NULL AND o.lock_expiry >= :now))"""

MESSAGE = f"""CASE WHEN {STORED} <> 'ready' THEN {STORED} WHEN {WAITS} THEN 'waiting'
      WHEN EXISTS (SELECT 1 FROM {{groups}} AS g WHERE g.group_id = m.group_id) THEN 'ready' ELSE 'orphaned' END"""
"""The state of a message in `{messages} AS m`. ready: it can be claimed now. waiting: another message of its group
comes first, or is in flight or delayed. orphaned: its group has no row in the groups table, so no worker can claim
it."""

QUEUED = """CASE WHEN visible_at <= :now THEN 'ready' WHEN receipt_handle IS NULL THEN 'delayed'
      WHEN <given back> THEN 'delayed' ELSE 'in flight' END"""
"""The state of a message of the queue in `{messages} AS m`. Complete a statement that contains it with `knowing`."""


class GivenBack(NamedTuple):
    """The table or column that records that a worker gave a message back, and the condition that reads it."""

    stored_in: str
    condition: str


GIVEN_BACK = {
    "sqlite": GivenBack(
        "given_back", "EXISTS (SELECT 1 FROM {given_back} AS g WHERE g.id = m.id AND abs(g.attempt) = m.attempt)"
    ),
    "postgresql": GivenBack("messages.given_back", "m.given_back <> 0 AND abs(m.given_back) = m.attempt"),
}

KEY = "CASE WHEN expires_at <= :now THEN 'expired' ELSE 'live' END"
"""The state of a key."""

LAST = 253_402_300_799
"""Epoch seconds: the end of the year 9999. Later times are shown as this one, because datetime ends there."""


def knowing(sql: str, given_back: GivenBack | None) -> str:
    """Complete QUEUED in a statement. None: the store does not record whether a worker gave a message back."""
    return sql.replace("<given back>", "1 = 0" if given_back is None else given_back.condition)


def microseconds(column: str, per_second: int) -> str:
    """Return SQL that converts a stored time to whole microseconds since the epoch."""
    last = LAST * per_second
    factor = 1_000_000 // per_second
    return (
        f"CASE WHEN {column} > {last} THEN {LAST * 1_000_000} WHEN {column} < 0 THEN 0"
        f" ELSE CAST({column} * {factor} AS BIGINT) END"
    )


def between(earlier: str, later: str) -> str:
    """Return SQL for the time between two times in microseconds, rounded down to milliseconds."""
    return f"({later} - {earlier}) / 1000 * 1000"


IS_NO_STUB = f"substr(coalesce(CAST(locked_by AS TEXT), ''), 1, {len(STUB_HOLDER)}) <> '{STUB_HOLDER}'"
"""A stub is what a cancelled call leaves in its group while its task still runs."""


def is_stub(holder: object) -> bool:
    """Whether a value of `locked_by` is that of a stub."""
    return isinstance(holder, str) and holder.startswith(STUB_HOLDER)
