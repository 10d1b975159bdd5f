"""Merges the scans of several queues into pages of calls, newest first. `search` explains the term *dated*.

If a search meets a call without a `sent_at`, it has two phases: for the calls that have one, and then for the others.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import merge
from itertools import islice

from qstore.calls.filter import CallFilter
from qstore.calls.locations import Location
from qstore.calls.records import CallPage, CallStatus, parse_ref
from qstore.calls.search import MOST, Scan
from qstore.common.clock import Clock
from qstore.common.validation import HIGHEST_INTEGER, check_text
from qstore.errors import InvalidInput, short_repr

_PHASES = ("dated", "undated")
"""A search first reads the calls that have a `sent_at`, and then the others."""


@dataclass(slots=True)
class _Matches:
    """The calls that the scan of one queue has found so far."""

    scan: Scan
    calls: list[CallStatus]

    @property
    def has_undated_call(self) -> bool:
        return any(call.sent_at is None for call in self.calls)

    def next_id(self, taken_refs: set[str]) -> int | None:
        """Return the id at which the next page continues in this queue. None if no call is left."""
        for call in self.calls:
            if call.ref not in taken_refs:
                return call.id
        return self.scan.last


def page(
    queues: Sequence[Location], clock: Clock | None, filter: CallFilter, limit: int, after: str | None, deadline: float
) -> CallPage:
    """Return the next page of matching calls of several queues. `deadline`: a time of `time.monotonic`.

    `after`: the `next` of the previous page. The dated calls come first. The first page reads without that distinction,
    because usually all calls are dated. One call more than needed is read, to find out whether a next page exists.
    """
    highest_ids = {queue.name: HIGHEST_INTEGER for queue in queues}
    first_phase = "dated"
    last_ids = highest_ids
    if after is not None:
        first_phase, last_ids = _parse_position(after)
    calls = list[CallStatus]()
    looked_at = 0
    for phase in _PHASES[_PHASES.index(first_phase) :]:
        wanted = limit - len(calls)
        read = partial(_read, clock=clock, filter=filter, last_ids=last_ids, wanted=wanted + 1, deadline=deadline)
        if after is None and phase == "dated":
            found, is_cut = read(queues, is_dated=None)
            # Only the queues with an undated call are read again, and need the second phase.
            queues = [queue for queue in queues if found[queue.name].has_undated_call]
            dated, is_cut_again = read(queues, is_dated=True)
            found |= dated
            is_cut |= is_cut_again
        else:
            found, is_cut = read(queues, is_dated=phase == "dated")
        taken = _newest(found.values(), wanted)
        calls += taken
        looked_at = max(looked_at, sum(matches.scan.looked_at for matches in found.values()))
        position = _next_position(phase, found, taken)
        if position is not None:
            return CallPage(calls, position, is_cut, looked_at)
        last_ids = highest_ids
    return CallPage(calls, None)


def _read(
    queues: Sequence[Location],
    *,
    clock: Clock | None,
    filter: CallFilter,
    last_ids: Mapping[str, int],
    is_dated: bool | None,
    wanted: int,
    deadline: float,
) -> tuple[dict[str, _Matches], bool]:
    """Read the queues in turn, until each has given `wanted` calls. Also returns whether the time ran out before."""
    found = {}
    for queue in queues:
        scan = Scan(queue, clock, filter, last=last_ids.get(queue.name), is_dated=is_dated, with_history=True)
        found[queue.name] = _Matches(scan, [])
    most = wanted
    is_late = False
    while True:
        unfinished = [
            matches for matches in found.values() if matches.scan.last is not None and len(matches.calls) < wanted
        ]
        if not unfinished:
            return found, False
        if is_late:
            return found, True
        for matches in unfinished:
            matches.calls += matches.scan.step(most)
        most = min(most * 2, MOST)
        is_late = time.monotonic() >= deadline


def _newest(found: Iterable[_Matches], count: int) -> list[CallStatus]:
    """Return the newest calls of several queues. Each queue gives its highest ids, and skips none."""
    merged = merge(*(matches.calls for matches in found), key=_sent_at, reverse=True)
    return sorted(islice(merged, count), key=_sent_at, reverse=True)


def _sent_at(call: CallStatus) -> float:
    return call.sent_at.timestamp() if call.sent_at else 0


def _next_position(phase: str, found: Mapping[str, _Matches], taken: Sequence[CallStatus]) -> str | None:
    """Return `CallPage.next`: the name of the phase, and a ref for each queue that has calls left. None if none has."""
    taken_refs = {call.ref for call in taken}
    next_refs = []
    for queue, matches in found.items():
        id = matches.next_id(taken_refs)
        if id is not None:
            next_refs.append(f"{queue}:{id}")
    if not next_refs:
        return None
    return ",".join([phase, *next_refs])


def _parse_position(after: str) -> tuple[str, dict[str, int]]:
    """Return the phase in a text of `_next_position`, and the highest id that is still to be read in each queue."""
    phase, *refs = check_text("after", after).split(",")
    last_ids = [parsed for parsed in map(parse_ref, refs) if parsed is not None]
    has_valid_refs = bool(refs) and len(last_ids) == len(refs)
    if phase not in _PHASES or not has_valid_refs:
        raise InvalidInput("after", f"expected the `next` of an earlier page, found {short_repr(after)}")
    return phase, dict(last_ids)
