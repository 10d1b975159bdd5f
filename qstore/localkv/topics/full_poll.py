"""The poll of all topics, which finds the entries without a hint. Its pauses grow with the number of topics."""

import math
from itertools import islice

from qstore.localkv.topics.watch import Watch

PAUSE_PER_TOPIC = 0.0002
"""Seconds between two polls of all topics, for each of them. This bounds the load of quiet topics."""

PART = 500
"""The most watches that a poll in parts reads at a time."""

SLOWER_IN_PARTS = 1.45
"""A poll in parts pauses so many times as long. That makes up for the CPU time of the further statements."""


class FullPoll:
    """Says which watches are in turn. `in_parts` keeps each read short, so that it delays no entry with a hint."""

    def __init__(self, *, in_parts: bool) -> None:
        self._in_parts = in_parts
        self.due_at = -math.inf
        """When the poll, or its next part, is due."""
        self.unread: set[Watch] = set()
        """The watches of the remaining parts. A watch that ends is removed."""

    def take_if_due(self, waiting: set[Watch], topics: int, now: float) -> set[Watch]:
        """Return the watches to read now, and schedule the next read."""
        if now < self.due_at:
            return set()
        pause = PAUSE_PER_TOPIC * topics
        if not self._in_parts or topics <= PART:
            self.due_at = now + pause
            return waiting.copy()
        if not self.unread:
            self.unread |= waiting
        part = set(islice(self.unread.copy(), PART))
        self.unread -= part
        share = len(part) / max(len(waiting), PART)
        self.due_at = now + SLOWER_IN_PARTS * pause * share
        return part & waiting
