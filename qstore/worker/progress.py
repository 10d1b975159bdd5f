"""Writes what running handlers say about their progress to the localkv, and deletes it when they have ended."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from qstore.repository import with_own_pool
from qstore.worker.delivery import Delivery, State
from qstore.worker.lane import Lane

INTERVAL = 1.0
"""Seconds between two writes."""

LONGEST_LIFETIME = 30 * 86400


class ProgressWriter:
    """For one queue. The bookkeeper calls it, so a handler never waits for the store."""

    def __init__(self, lane: Lane) -> None:
        self._lane = lane
        self._written: dict[Delivery, tuple[str, bytes]] = {}
        self._localkv: Any = None

    @property
    def has_work(self) -> bool:
        """Whether a handler has reported progress, or has left some behind."""
        return bool(self._written or self._reported())

    def write(self, call: Callable[..., Any]) -> None:
        """Write the values that have changed. `call`: calls a method of a repository."""
        lane, reported = self._lane, self._reported()
        if self._localkv is None:
            self._localkv = with_own_pool(lane.settings.handler.localkv, shared_with=lane.side.repository)
        for delivery in self._written.keys() - reported.keys():
            key, value = self._written.pop(delivery)
            call(lambda: self._localkv.delete(key, if_value=value))  # noqa: B023  it is called at once
        if changed := {each: entry for each, entry in reported.items() if self._written.get(each) != entry}:
            ttl = min(max(each.rules.timeout for each in changed) + lane.settings.visibility, LONGEST_LIFETIME)
            call(lambda: self._localkv.put_many(dict(changed.values()), ttl=ttl))
            self._written |= changed

    def _reported(self) -> dict[Delivery, tuple[str, bytes]]:
        held = tuple(self._lane.consumer.held)
        return {each: entry for each in held if (entry := each.progress) is not None and each.state is State.RUNNING}
