"""Cancels calls: their messages go, so that no ack can succeed, and the activity store remembers them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from qstore.activity.records import EndedCall
from qstore.calls.parking import Parked
from qstore.calls.steps import Steps
from qstore.calls.stored import KEPT_FOR, kept_arguments, parse_fields, time_in, unique_key_in
from qstore.errors import UndecodablePayload
from qstore.queues.cancelling import Locked

BATCH = 500


def cancel(queue: Any, localkv: Any, name: str, ids: Sequence[int]) -> list[int]:
    """Cancel queued, running and dead calls, and return their ids. The repositories are in the caller's transaction."""
    queue.activity.require_calls()
    distinct = sorted(set(ids))
    batches = (distinct[start : start + BATCH] for start in range(0, len(distinct), BATCH))
    return [id for batch in batches for id in _cancel(queue, localkv, name, batch)]


def _cancel(queue: Any, localkv: Any, name: str, ids: list[int]) -> list[int]:
    queue._begin_writing()
    if localkv is not None:  # a sender also locks a key before its message
        keys = ((unique_key_in(_fields_in(each)), each.id) for each in queue.peek(ids, limit=BATCH))
        for key, id in sorted(each for each in keys if each[0]):
            localkv.delete(key, if_value=b"%d" % id)
    locked: list[Locked] = queue._lock(ids)
    live = {each.id: each for each in queue.peek(ids, limit=BATCH)}
    ended, dead = [], []
    for row in locked:
        if (fields := parse_fields(row.payload)) is None:
            continue
        message = None if row.attempts is not None else live[row.id]
        is_running = message is not None and message.is_in_flight
        if message is None:
            dead.append(row.id)
        elif is_running and row.group is not None:
            queue._leave_stub(row.id)
        else:
            queue.delete(row.id)
        call = EndedCall(
            queue=name,
            message_id=row.id,
            kind=fields["kind"],
            group_id=row.group.decode(errors="replace") if isinstance(row.group, bytes) else row.group,
            state="cancelled",
            data=kept_arguments(fields),
            attempts=(row.attempts or 0) if message is None else message.attempts,
            sent_at=time_in(fields, "sent_at") if row.enqueued_at is None else row.enqueued_at / 1000,
            keep=KEPT_FOR,
            was_running=is_running,
        )
        ended.append(call)
    if dead:
        queue.delete_dead_letters(dead)
    if ended:
        queue.activity.note_ended(ended)
        for table in (Parked(queue.activity), Steps(queue.activity)):
            table.forget(name, [each.message_id for each in ended])
    return [each.message_id for each in ended]


def _fields_in(message: Any) -> dict[str, Any]:
    try:
        payload = message.payload
    except UndecodablePayload:
        return {}
    return payload if isinstance(payload, dict) else getattr(payload, "model_extra", None) or {}
