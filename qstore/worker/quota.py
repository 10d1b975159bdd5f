"""How many messages a process may handle before a new one replaces it."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass
class Quota:
    """The messages that are left of `qstore work --max-messages`. The queues of a worker share it."""

    left: float = math.inf
    """A message counts from its claim, because the threads can hold many. One that goes back unhandled does not."""

    @property
    def is_used(self) -> bool:
        """Whether the worker should stop."""
        return self.left <= 0

    def limit(self, count: int) -> int:
        """Return how many of `count` messages to claim."""
        return int(max(1, min(count, self.left)))
