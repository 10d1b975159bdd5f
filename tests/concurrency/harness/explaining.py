"""Finds the calls that explain a violation."""

import re
from collections.abc import Iterable

from tests.concurrency.harness.history import Call

__all__ = ["explained"]

MOST = 40
"""The number of calls that are shown."""


def explained(violation: str, store: str, calls: Iterable[Call]) -> str:
    """Return the violation with the calls on the same group, message or key, around the same time."""
    own = [call for call in calls if call.store == store]
    names = set(re.findall(r"'((?:g|k|n)\d+(?:\.\d+)?|b\d+/)'", violation)[:1])
    ids = {int(id) for id in re.findall(r"(?:\b(?:seq|id)=|'fences': \[\[|'handles': \['|^[a-z ]+: )(\d+)", violation)}
    for call in own:  # all messages of the group
        if store == "transport" and names and call.operation.startswith("publish") and call.done:
            ids |= {seq for seq, (group, *_) in zip(call.found, call.given["messages"], strict=True) if group in names}
    times = [float(time) for time in re.findall(r"(?:began|ended)=([\d.]+)", violation)]
    since, until = (min(times) - 1, max(times) + 0.1) if times else (0, float("inf"))
    found = [call for call in own if since <= call.ended and call.began <= until and _concerns(call, names, ids)]
    lines = [f"{it.began:.4f} to {it.ended:.4f} {_shown(it)}" for it in found[-MOST:]]
    return "\n    ".join([violation[:600], *(line[:300] for line in lines)])


def _shown(call: Call) -> str:
    return f"{call.client}: {call.operation} {call.given} -> {call.outcome} {call.found}"


def _concerns(call: Call, names: set[str], ids: set[int]) -> bool:
    """Return whether the call is on one of the groups, keys or messages."""
    given = call.given
    if given.get("key") in names or any(group in names for group, *_ in given.get("messages", ())):
        return True
    used = {seq for seq, _ in given.get("fences", ())} | set(given.get("ids") or ())
    used |= {int(handle.partition(":")[0]) for handle in given.get("handles", ())}
    if call.done and isinstance(call.found, list) and call.store != "localkv":
        found = call.found if call.operation != "claim" else [call.found]
        used |= {it[0] if isinstance(it, list) else it for it in found}
    return bool(used & ids) or (call.operation in ("redrive", "delete_dead_letters") and given["ids"] is None)
