"""The poll for hints, on a database without notifications: the newest entries show which topics are worth reading.

Its cost does not grow with the topics or with the other keys. `full_poll` finds the entries that it misses.
"""

import math

from qstore.backends.database.feeds import Read
from qstore.backends.database.transaction import StoreContext
from qstore.localkv.topics.databases import HintSource
from qstore.localkv.topics.layout import hint_of, topic_of

MOST_TTLS = 3
"""For how many different ttls the poll looks. On MySQL, each takes a statement."""


class HintPoll:
    """Finds the topics that have got an entry since the last poll."""

    def __init__(self, context: StoreContext, source: HintSource) -> None:
        self._context = context
        self._source = source
        self._due_at = -math.inf
        self._ttls: list[int] = []
        self._known_keys: set[str] = set()

    def note_ttl(self, ttl: int) -> None:
        """Note the ttl of a subscriber's topic. Its publishers usually have the same."""
        if ttl not in self._ttls:
            self._ttls = [ttl, *self._ttls][:MOST_TTLS]

    def read_hints(self, read: Read, now: float) -> set[str]:
        """Return the hints of the entries that the last poll has not seen."""
        if now < self._due_at:
            return set()
        keys: set[str] = read(self._context, self._source.newest_entries, self._ttls)
        if not keys:
            self._due_at = now + self._source.idle_pause
        new_keys = keys - self._known_keys
        self._known_keys = keys
        return {hint_of(topic_of(key)) for key in new_keys}
