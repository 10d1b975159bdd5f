"""Cancels calls together with the calls that wait for them."""

from __future__ import annotations

from collections.abc import Collection
from itertools import groupby
from typing import NamedTuple

from qstore.calls.operations import Calls, OnProgress
from qstore.calls.reading import BATCH
from qstore.calls.stored import CallId
from qstore.calls.stores import in_batches
from qstore.explore.effects.selection import Selection
from qstore.explore.effects.waiters import Kind, Waiters

_CANCELLED_KINDS: tuple[Kind, ...] = ("after", "strict", "workflow")
"""A cleanup is spared, because it must run however its dependency ends."""


class Cancelled(NamedTuple):
    """The numbers of cancelled calls."""

    chosen: int
    waiting: int


def to_cancel_with(chosen: Collection[CallId], waiters: Waiters) -> list[CallId]:
    """Return the further calls that `cancel_with_waiting` cancels."""
    found = waiters.behind(chosen, through=_CANCELLED_KINDS)
    return [waiter.call for waiter in found if waiter.kind in _CANCELLED_KINDS]


def cancel_with_waiting(calls: Calls, selection: Selection, progress: OnProgress | None = None) -> Cancelled:
    """Cancel the chosen calls and their waiters, each waiter before its dependency. An interruption releases none.

    This reads the calls again, because they can have ended or got further waiters while the operator was asked.
    """
    chosen = selection.refreshed().calls()
    waiters = Waiters(selection.places)
    depths = _depths(chosen.union(to_cancel_with(chosen, waiters)), waiters)
    # Within one depth, the newest call comes first, so that no group of an ordered queue skips a call.
    order = sorted(depths, key=lambda call: (-depths[call], call in chosen, call.queue, -call.id))
    batches = []
    are_chosen = []
    for (queue, is_chosen), run in groupby(order, key=lambda call: (call.queue, call in chosen)):
        for batch in in_batches([call.id for call in run], BATCH):
            batches.append((queue, batch))
            are_chosen.append(is_chosen)
    counts = calls.cancel_in_order(batches, progress)
    of_chosen = sum(count for count, is_chosen in zip(counts, are_chosen, strict=True) if is_chosen)
    return Cancelled(of_chosen, sum(counts) - of_chosen)


def _depths(calls: set[CallId], waiters: Waiters) -> dict[CallId, int]:
    """Return a number for each call that is higher than those of its dependencies among `calls`, except in a cycle."""
    order = _dependencies_first(calls, waiters)
    positions = {call: position for position, call in enumerate(order)}
    depths = dict.fromkeys(order, 0)
    for call in order:
        for waiter in waiters.of(call):
            if positions.get(waiter.call, -1) > positions[call]:  # an earlier waiter closes a cycle
                depths[waiter.call] = max(depths[waiter.call], depths[call] + 1)
    return depths


def _dependencies_first(calls: set[CallId], waiters: Waiters) -> list[CallId]:
    """Sort calls topologically by a depth-first search. Unlike `graphlib`, this accepts cycles."""
    finished = []
    unseen = set(calls)
    while unseen:
        first = unseen.pop()
        path = [(first, iter(waiters.of(first)))]
        while path:
            call, further = path[-1]
            following = next((waiter.call for waiter in further if waiter.call in unseen), None)
            if following is None:
                finished.append(call)
                path.pop()
            else:
                unseen.remove(following)
                path.append((following, iter(waiters.of(following))))
    return finished[::-1]
