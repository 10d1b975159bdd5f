"""Merges the calls of several queues into pages, newest first.

The calls of one queue were sent in the order of their ids, so no index of `sent_at` is needed. If a search meets a
call without a `sent_at`, it passes its queue twice: for the calls that have one, and then for the others.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from heapq import merge
from itertools import islice

from qstore.calls.filter import CallFilter
from qstore.calls.places import Place
from qstore.calls.records import CallPage, CallStatus, parse_ref
from qstore.calls.scan import MOST, Scan
from qstore.clock import Clock
from qstore.errors import InvalidInput, short_repr
from qstore.validation import HIGHEST_INTEGER, check_text

_PASSES = ("dated", "undated")


def page(
    queues: Sequence[Place], clock: Clock | None, filter: CallFilter, limit: int, after: str | None, deadline: float
) -> CallPage:
    """Return the next calls. `deadline`: by `time.monotonic`."""
    start = dict.fromkeys((queue.name for queue in queues), HIGHEST_INTEGER)
    first_pass, lasts = (_PASSES[0], start) if after is None else _position(after)
    calls, looked_at = list[CallStatus](), 0

    def read(chosen: Sequence[Place], *, is_dated: bool | None) -> tuple[list[Scan], list[list[CallStatus]], bool]:
        scans = [
            Scan(queue, clock, filter, last=lasts.get(queue.name), is_dated=is_dated, with_history=True)
            for queue in chosen
        ]
        return scans, *_gather(scans, limit - len(calls) + 1, deadline)

    for name in _PASSES[_PASSES.index(first_pass) :]:
        wanted, is_first = limit - len(calls), after is None and name == "dated"
        scans, found, is_cut = read(queues, is_dated=None if is_first else name == "dated")
        if is_first:
            mixed = [at for at, matches in enumerate(found) if any(call.sent_at is None for call in matches)]
            queues = [queues[at] for at in mixed]  # the others need no second pass
            new_scans, new_found, is_late = read(queues, is_dated=True)
            for at, scan, matches in zip(mixed, new_scans, new_found, strict=True):
                scans[at], found[at] = scan, matches
            is_cut |= is_late
        taken = list(islice(merge(*found, key=_sent_at, reverse=True), wanted))
        calls += sorted(taken, key=_sent_at, reverse=True)
        looked_at = max(looked_at, sum(scan.looked_at for scan in scans))
        refs, rest = {call.ref for call in taken}, []
        for scan, matches in zip(scans, found, strict=True):
            if (last := next((call.id for call in matches if call.ref not in refs), scan.last)) is not None:
                rest.append(f"{scan.queue.name}:{last}")
        if rest:
            return CallPage(calls, ",".join([name, *rest]), is_cut, looked_at)
        lasts = start
    return CallPage(calls, None)


def _gather(scans: Sequence[Scan], wanted: int, deadline: float) -> tuple[list[list[CallStatus]], bool]:
    """Read the queues in turn, until each has given enough calls. Also returns whether the time ran out before."""
    found: list[list[CallStatus]] = [[] for _ in scans]
    most, is_late = wanted, False
    while unfinished := [(s, f) for s, f in zip(scans, found, strict=True) if s.last is not None and len(f) < wanted]:
        if is_late:
            return found, True
        for scan, matches in unfinished:
            matches.extend(scan.step(most))
        most, is_late = min(most * 2, MOST), time.monotonic() >= deadline
    return found, False


def _sent_at(call: CallStatus) -> float:
    return call.sent_at.timestamp() if call.sent_at else 0


def _position(after: str) -> tuple[str, dict[str, int]]:
    name, *refs = check_text("after", after).split(",")
    lasts = [each for each in map(parse_ref, refs) if each is not None]
    if name not in _PASSES or not lasts or len(lasts) < len(refs):
        raise InvalidInput("after", f"expected the `next` of an earlier page, found {short_repr(after)}")
    return name, dict(lasts)
