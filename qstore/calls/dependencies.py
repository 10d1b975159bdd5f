"""`after=`: a call waits until other calls have ended. These get no mark, so their acks cost nothing more."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from qstore.calls.parking import HAS_DEPENDENCIES, Parked, ParkedCall
from qstore.calls.records import parse_ref
from qstore.calls.stored import CallId
from qstore.calls.stores import OF_CALL, CallStores, by_queue, in_batches
from qstore.errors import InvalidInput, InvalidType, short_repr

MOST_CALLS = 100_000

PARKED_FOR = 20 * 365 * 86400.0
"""Seconds. A worker of 0.2.0 does not know `after=`, and must not get the message."""

CHUNK = 5000
"""The ids that one statement looks for."""

Ids = Mapping[str, Sequence[int]]
"""Sorted ids, by queue."""

_UPDATE = f"""
    UPDATE {{parked}} SET key = CAST(:key AS text), waits_for = CAST(:waits_for AS text),
           witness = CAST(:witness AS bigint), calls = CAST(:calls AS text)
     WHERE <row id> <in> (SELECT <row id> FROM {{parked}} WHERE {OF_CALL} AND {HAS_DEPENDENCIES} <skip locked>)"""


def check_calls(calls: object, queues: Sequence[str]) -> Ids:
    """Check the argument `after`: one call, or several."""
    if isinstance(getattr(calls, "ref", calls), str):
        calls = [calls]
    if isinstance(calls, bytes) or not isinstance(calls, Iterable):
        raise InvalidType.of("after", calls, "a call or a list of calls: what `send` has returned, or their `ref`")
    ids: dict[str, set[int]] = {}
    for count, call in enumerate(calls, 1):
        if count > MOST_CALLS:
            raise InvalidInput("after", f"expected at most {MOST_CALLS:,} calls, found more. Wait for them in parts")
        if not isinstance(ref := getattr(call, "ref", call), str):
            raise InvalidType.of("after", call, "what `send` has returned, or its `ref`")
        if (found := parse_ref(ref)) is None:  # as an unknown call, it would hold back nothing
            raise InvalidInput("after", f"expected QUEUE:ID, such as default:41, found {short_repr(ref)}")
        if found[0] not in queues:
            raise InvalidInput("after", f"expected calls of the queues {', '.join(queues)}, found {ref!r}")
        ids.setdefault(found[0], set()).add(found[1])
    return {queue: sorted(each) for queue, each in ids.items()}


class Dependencies(Parked):
    """The rows of `parked` that list other calls."""

    def add(self, call: CallId, task: str, ids: Ids, seconds: float, *, despite_dead: bool) -> None:
        """Note what a message waits for that was just sent with a delay of some seconds."""
        # SQLite gives the id of a call that was rolled back to the next one. So a call could wait for itself.
        left = {name: [id for id in listed if name != call.queue or id < call.id] for name, listed in ids.items()}
        if (reason := _reason(task, left, despite_dead=despite_dead)) is None:
            self._stores.queue(call.queue).make_due([call.id])
        else:
            self.park(call.queue, [call.id], reason, seconds)

    def pending(self, row: ParkedCall) -> ParkedCall | None:
        """Return a row with a witness that has not ended. None if all dependencies have ended.

        A call in a queue that this process does not know counts as pending. A worker that knows the queue decides.
        """
        left, or_dead = json.loads(row.calls or "{}"), row.reason == "after"
        for name in filter(left.__contains__, self._stores.names):
            ids = left[name]
            while ids:
                if (newest := self._newest(name, ids[-CHUNK:], or_dead=or_dead)) is not None:
                    del ids[ids.index(newest) + 1 :]
                    return _reason(row.kind, {name: ids} | left, despite_dead=not or_dead)
                del ids[-CHUNK:]  # a call that has ended never comes back
        return _reason(row.kind, left, despite_dead=not or_dead)

    def advance(self, calls: Sequence[CallId]) -> set[str]:
        """Wake the calls whose dependencies have all ended, and point the others at one that is still pending.

        Returns the queues in which it has woken calls.
        """
        free = []
        for call in calls:
            if (row := self.get(*call)) is None or row.calls is None:
                continue
            if (pending := self.pending(row)) is None:
                pending = row._replace(calls="{}")  # also for a worker that lacks one of the queues
                free.append(call)
            changed = {name: getattr(pending, name) for name in ("key", "waits_for", "witness", "calls")}
            self._change(_UPDATE, queue=call.queue, id=call.id, **changed)
        return self.wake(free)

    def remove(self, queue: str, id: int) -> None:
        """Delete the list of a call whose dependencies have ended."""
        self._delete_where(f"{OF_CALL} AND {HAS_DEPENDENCIES}", queue=queue, id=id)

    def without_list(self) -> list[CallId]:
        """Return the messages that are delayed as for `after=`, but have no row.

        A downgrade has dropped the row, or an export of version 0.2.0 has left it out.
        """
        is_delayed = "NOT ready" if self._activity._sql.is_server else "visible_at <> enqueued_at"  # for the index
        parts = []
        for name in self._stores.names:
            key, [messages] = self._stores.tables_of(name, "messages")
            if key == "id":  # an ordered queue has no such calls
                parts.append(f"""
                    SELECT '{name}', id FROM {messages} AS m
                     WHERE {is_delayed} AND visible_at > CAST((<now> + {PARKED_FOR / 2}) * 1000 AS bigint)
                       AND (SELECT 1 FROM {{parked}} WHERE queue = '{name}' AND message_id = m.id) IS NULL""")
        return [CallId(*row) for row in self._read(" UNION ALL ".join(parts))] if parts else []

    def _newest(self, queue: str, ids: Sequence[int], *, or_dead: bool) -> int | None:
        """Return the highest of some ids that a message has. It is one statement, because a redrive moves rows."""
        key, names = self._stores.tables_of(queue, "messages", *["dead_letters"] * or_dead)
        parts = (f"SELECT max({key} + 0) FROM {name} WHERE {key} <among :ids>" for name in names)
        return max((id for (id,) in self._read(" UNION ALL ".join(parts), ids=ids) if id is not None), default=None)


def is_lost(row: ParkedCall) -> bool:
    """Whether `wake_lost` has written a row."""
    return row.reason == "after" and row.calls is None


def wake_lost(stores: CallStores) -> set[str]:
    """Wake the calls that have lost their lists, each with a row that says so. Returns their queues."""

    def wake(stores: CallStores, lost: Sequence[CallId], task: str) -> set[str]:
        for queue, ids in by_queue(lost).items():
            Parked(stores).park(queue, ids, ParkedCall(task, "after", "", "calls whose list is lost"), PARKED_FOR)
        return Parked(stores).wake(lost)

    by_task: dict[str, list[CallId]] = {}
    for queue, ids in by_queue(Dependencies(stores).without_list()).items():
        for call in (each for batch in in_batches(ids, 1000) for each in stores.calls(queue, batch)):
            if call.has_dependencies:
                by_task.setdefault(call.task, []).append(CallId(queue, call.id))
    return {
        queue for task, lost in by_task.items() for queue in stores.transaction(partial(wake, lost=lost, task=task))
    }


def _reason(task: str, ids: Ids, *, despite_dead: bool) -> ParkedCall | None:
    """The witness is the newest call of the first queue, because it usually ends last."""
    if not (left := {queue: each for queue, each in ids.items() if each}):
        return None
    queue, others = next(iter(left)), sum(map(len, left.values())) - 1
    waits_for = f"the call {queue}:{left[queue][-1]}" + (f", and up to {others:,} more" if others else "")
    calls = json.dumps(left, separators=(",", ":"))
    return ParkedCall(task, "after despite dead" if despite_dead else "after", queue, waits_for, left[queue][-1], calls)
