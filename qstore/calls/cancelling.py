"""Cancels calls: deletes their messages, so that no ack can succeed, and records them in the activity store.

A running call in an ordered queue is replaced by a *stub*: a message without a task, which blocks the group until the
task has ended.
"""

from __future__ import annotations

from collections.abc import Sequence

from qstore.calls.ending import end_calls, free_unique_keys
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores


def cancel(stores: CallStores, name: str, ids: Sequence[int]) -> int:
    """Cancel a batch of queued, running and dead calls, in the caller's transaction. Returns their number."""
    queue = stores.queue(name)
    free_unique_keys(stores, stores.calls(name, ids))
    locked = queue._lock(ids)
    messages = {each.id: each for each in queue.peek(ids, limit=len(ids))}
    cancelled, dead, stubs, others = [], [], [], []
    for row in locked:
        message = None if row.attempts is not None else messages[row.id]
        if (call := StoredCall.locked(name, row, message)) is None:
            continue
        if message is None:
            dead.append(call.id)
        elif call.is_running and call.group is not None:
            stubs.append(call.id)
        else:
            others.append(call.id)
        cancelled.append(call)
    if stubs:
        queue._leave_stubs(stubs)
    if others:
        queue._delete_locked(others)
    if dead:
        queue.delete_dead_letters(dead)
    end_calls(stores, cancelled, "cancelled")
    return len(cancelled)
