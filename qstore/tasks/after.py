"""`after=`: a call waits until other calls have gone. They get no mark, so their acks cost nothing more."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence

from qstore.calls.parking import ParkedCall
from qstore.calls.records import parse_ref
from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.tasks.parking import Stores

MOST_CALLS = 100_000

PARKED_FOR = 20 * 365 * 86400.0
"""Seconds. A worker of 0.2.0 does not know `after=`, and must not get the message."""

CHUNK = 5000
"""The ids that one statement looks for."""

Ids = Mapping[str, Sequence[int]]
"""Sorted ids, by queue."""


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


def park(stores: Stores, call: tuple[str, int], kind: str, ids: Ids, seconds: float, *, despite_dead: bool) -> None:
    """Note what a message waits for that was just sent with a delay of some seconds."""
    queue, id = call
    # SQLite gives the id of a call that was rolled back to the next one. So a call could wait for itself.
    left = {name: [each for each in listed if name != queue or each < id] for name, listed in ids.items()}
    if (reason := _reason(kind, left, despite_dead=despite_dead)) is None:
        stores.queue(queue).make_due([id])
    else:
        stores.parked.park(queue, [id], reason, seconds)


def still_waits(stores: Stores, queue: str, id: int) -> ParkedCall | None:
    """Return the reason of a call, with a witness that exists. None if it waits for no other call."""
    if (row := stores.parked.get(queue, id)) is None or row.calls is None:
        return None
    left, or_dead = json.loads(row.calls), row.reason == "after"
    for name, ids in left.items():
        while ids and name in stores.tasks.all_queues:
            if (newest := stores.parked.newest(stores.queue(name), ids[-CHUNK:], or_dead=or_dead)) is not None:
                del ids[ids.index(newest) + 1 :]
                return _reason(row.kind, left, despite_dead=not or_dead)
            del ids[-CHUNK:]  # a call that has gone never comes back
        ids.clear()
    return None


def move_on(stores: Stores, calls: Sequence[tuple[str, int]]) -> set[str]:
    """Give calls whose witness has gone another one, or wake them. Returns the queues in which it has woken some."""
    free = []
    for queue, id in calls:
        if (reason := still_waits(stores, queue, id)) is None:
            free.append((queue, id))
        else:
            stores.parked.move_on(queue, id, reason)
    return stores.wake(free)


def _reason(kind: str, ids: Ids, *, despite_dead: bool) -> ParkedCall | None:
    """The witness is the newest call of a queue, because it usually ends last."""
    if not (left := {queue: each for queue, each in ids.items() if each}):
        return None
    queue, others = next(iter(left)), sum(map(len, left.values())) - 1
    waits_for = f"the call {queue}:{left[queue][-1]}" + (f", and up to {others:,} more" if others else "")
    calls = json.dumps(left, separators=(",", ":"))
    return ParkedCall(kind, "after despite dead" if despite_dead else "after", queue, waits_for, left[queue][-1], calls)
