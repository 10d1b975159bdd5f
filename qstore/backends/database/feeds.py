"""A second kind of wait for the watcher: it reads in place of the readers that wait, and hands them the results.

A call that waits for a queue is woken, and then claims by itself. In that way, thousands of readers would use up the
pool. A *feed* stands for all readers of one store, and knows which statements they need.
"""

import logging
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, cast

from qstore.backends.database.error_kinds import is_unreachable
from qstore.backends.database.errors import in_one_line

Read = Callable[..., Any]
"""`Watcher.read`, which takes the context of a store, an operation, and the arguments of the operation."""

_log = logging.getLogger("qstore.watcher")


class FeedPoll(NamedTuple):
    """The outcome of a poll."""

    has_delivered: bool
    next_in: float
    """The seconds after which the feed needs another poll, even if the database does not change."""


class Feed(Protocol):
    """The readers that wait for new rows of one store."""

    @property
    def has_readers(self) -> bool:
        """Whether any reader waits."""

    def note_hint(self, hint: str) -> bool:
        """Include the readers that the payload of a notification names in the next poll. Returns whether any waits."""

    def poll(self, read: Read) -> FeedPoll:
        """Read for the readers, and wake those for which there is a result."""

    def note_lost_connection(self) -> None:
        """Note that the next poll can reach another server, which lacks the last commits."""

    def wake_all(self, *, has_failed: bool) -> None:
        """Wake all readers without a result. After a failure, each one reads by itself, and so gets the error."""


class Feeds:
    """The feeds of one watcher. Any thread can add a feed or a reader, and only the watcher's thread polls."""

    def __init__(self) -> None:
        self._feeds: dict[object, Feed] = {}
        self._is_failing = False
        self.is_due = False
        """Whether a reader is new or was named in a notification, so that it needs a poll at once."""
        self.polled_at = -math.inf

    def of[F: Feed](self, key: object, create: Callable[[], F]) -> F:
        """Return the feed with a key. The first call creates it."""
        feed = self._feeds.get(key) or self._feeds.setdefault(key, create())
        return cast(F, feed)

    @property
    def has_readers(self) -> bool:
        """Whether a reader waits in any feed."""
        return bool(self._feeds) and bool(self._with_readers())

    def note_hint(self, hint: str) -> None:
        """Pass on the payload of a notification. Most are for the readers of other processes."""
        for feed in self._with_readers():
            has_reader = feed.note_hint(hint)
            if has_reader:
                self.is_due = True

    def poll(self, read: Read) -> FeedPoll:
        """Poll each feed that has readers."""
        self.is_due = False
        polls = [feed.poll(read) for feed in self._with_readers()]
        self.polled_at = time.monotonic()
        self._is_failing = False
        has_delivered = any(poll.has_delivered for poll in polls)
        return FeedPoll(has_delivered, min((poll.next_in for poll in polls), default=math.inf))

    def wake_all(self) -> None:
        """Let all readers check whether their repository was closed."""
        for feed in self._with_readers():
            feed.wake_all(has_failed=False)

    def note_failure(self, error: Exception) -> None:
        """Log the first of a series of errors. During an outage, the readers go on waiting for the watcher."""
        for feed in self._feeds.copy().values():  # also without readers, which can be busy with their last result
            feed.note_lost_connection()
        feeds = self._with_readers()
        if feeds and not self._is_failing:
            self._is_failing = True
            _log.warning("cannot read for the subscribers that wait, and tries again: %s", in_one_line(error))
        if not is_unreachable(error):
            for feed in feeds:
                feed.wake_all(has_failed=True)

    def _with_readers(self) -> list[Feed]:
        return [feed for feed in self._feeds.copy().values() if feed.has_readers]
