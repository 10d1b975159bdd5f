"""Checks that no message is lost, changed or made up."""

from collections.abc import Iterable, Iterator
from math import inf
from typing import Any, NamedTuple

from tests.concurrency.harness.history import Call

__all__ = ["Sent", "lost", "sent"]

What = tuple[Any, ...]


class Sent(NamedTuple):
    """A message that was sent."""

    what: What
    began: float
    ended: float
    """The time after which it was certainly available. `inf` if the call did not report success."""
    certain: bool


def sent(
    sent_calls: list[tuple[Call, list[What]]], delivered: list[tuple[int, What]]
) -> tuple[dict[int, Sent], list[str]]:
    """Return all messages by their ids, and violations in the ids and contents."""
    found: dict[int, Sent] = {}
    faults: list[str] = []
    unsure: dict[What, Call] = {}
    for call, contents in sent_calls:
        if call.outcome == "unsure":
            unsure |= dict.fromkeys(contents, call)
        if not call.done:
            continue
        for id, what in zip(call.found, contents, strict=True):
            if id in found:
                faults.append(f"duplicate id: {id}, {call}")
            found[id] = Sent(what, call.began, call.ended, certain=True)
    for id, what in delivered:
        if id not in found:
            if what not in unsure:
                faults.append(f"unknown message: {id}, {what}")
            began = unsure[what].began if what in unsure else 0
            found[id] = Sent(what, began, inf, certain=False)
        elif found[id].what != what:
            faults.append(f"changed message: {id}, {what} instead of {found[id].what}")
    there = {it.what for it in found.values()}
    for call, contents in sent_calls:
        # If the disk failed, only a part of the calls may be lost. So a batch counts as partial only if its call raised
        # an error.
        reported = not isinstance(call.found, str)
        if call.outcome == "unsure" and not reported and 0 < len(there.intersection(contents)) < len(contents):
            faults.append(f"partial batch: {call}")
    return found, faults


def lost(found: dict[int, Sent], removed: Iterable[int]) -> Iterator[str]:
    """Return messages that were reported as sent, but were neither removed nor left at the end."""
    for id in found.keys() - set(removed):
        if found[id].certain:
            yield f"lost: {id}, {found[id]}"
