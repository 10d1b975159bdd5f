"""What a page gets from the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from qstore.explore import View
from qstore.explore.rules.problem import Problem
from qstore.naming import Naming
from qstore.stores import LOCALKV


@dataclass(frozen=True)
class Checkup:
    """The last result of `doctor`, and its age in seconds."""

    findings: list[Problem]
    age: float


class Words(NamedTuple):
    """What a page calls a message, its kind and its payload."""

    message: str
    kind: str
    payload: str


@dataclass(frozen=True)
class Visit:
    """One request for a page."""

    view: View
    args: Mapping[str, str]
    """The query, without empty values. Only `exact_reason` and `key` can be empty."""
    can_write: bool
    show_payloads: bool
    checkup: Checkup | None
    """None while the first run of `doctor` lasts."""
    place: str
    """The file, directory or URL, for titles and for PLACE in commands. It never has a password."""
    naming: Naming | None = None
    """The mount that the dashboard shows. None: all stores of the place."""

    def has_calls(self, queue: str | None = None) -> bool:
        """Whether a queue is mounted as `Tasks` does it: by name, beside a localkv. By default, whether all are."""
        places = self.view.places
        with_keys = {place.mount for place in places if place.store == LOCALKV.name and not place.naming.native}
        queues = [place for place in places if place.kind.is_queue and queue in (None, place.name)]
        return bool(queues) and all(place.queue and place.mount in with_keys for place in queues)

    def words(self, queue: str | None = None) -> Words:
        """Return the terms for the messages of a queue, or of all queues."""
        return Words("call", "task", "arguments") if self.has_calls(queue) else Words("message", "kind", "payload")
