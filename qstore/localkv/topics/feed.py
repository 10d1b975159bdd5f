"""The subscribers that wait for the entries of one localkv. The watcher of its database reads for all of them."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakValueDictionary

from qstore.backends.database.database import Database
from qstore.backends.database.feeds import FeedPoll, Read
from qstore.backends.database.transaction import StoreContext
from qstore.localkv.topics.databases import OPERATIONS, TopicOperations
from qstore.localkv.topics.full_poll import FullPoll
from qstore.localkv.topics.hints import HintPoll
from qstore.localkv.topics.layout import hint_of
from qstore.localkv.topics.reading import Page, Position, poll_pages
from qstore.localkv.topics.watch import Loop, Watch

ACTIVE_FOR = 2.0
"""Seconds for which a watch is part of every poll, if the watcher has just delivered an entry to its subscriber."""

FEW_TOPICS = 100
"""Up to so many topics, the watch of each new subscriber is active too, and the feed does not poll for hints."""

OWN_READ_INTERVAL = 0.25
"""Seconds between two reads of a subscriber in another schema than the watcher's."""


class TopicFeed:
    """The `Feed` of a localkv. Most polls cost the same with any number of quiet topics.

    Subscribers and the watcher change the sets without a lock, so each loop runs over a copy.
    """

    def __init__(self, context: StoreContext, operations: TopicOperations, schema: str | None) -> None:
        self._context = context
        self._operations = operations
        self._schema = schema
        self._schema_of_watcher: str | None = None
        self.watches: dict[object, Watch] = {}
        """By the key under which subscribers share a watch. Only they change this."""
        self._by_hint = WeakValueDictionary[str, set[Watch]]()
        """The watches of each topic. Its subscribers keep the set alive."""
        self._waiting: set[Watch] = set()
        self._active: set[Watch] = set()
        self._due: set[Watch] = set()
        """The watches that are new, or whose topic has had a hint, since the last poll."""
        self._hint_poll = None if operations.hints is None else HintPoll(context, operations.hints)
        self._full_poll = FullPoll(in_parts=self._hint_poll is not None)
        self._disconnected_at = -math.inf
        """When the watcher has last lost its connection, as a time of `time.time`."""

    @property
    def has_readers(self) -> bool:
        """Whether any subscriber waits."""
        return bool(self._waiting)

    @contextmanager
    def watching(self, position: Position, loop: Loop, *, is_active: bool) -> Iterator[Watch]:
        """Add a subscriber during a block."""
        key = object() if loop is None else (loop, position.topic, position.after)
        of_topic = self._by_hint.setdefault(hint_of(position.topic), set())
        watch = self.watches.get(key)
        if watch is None or watch.is_done:
            watch = Watch(position, loop)
        watch.subscribers += 1
        try:
            if watch.subscribers == 1:
                self.watches[key] = watch
                of_topic.add(watch)
                self._waiting.add(watch)
                self._due.add(watch)
            if is_active or len(self._by_hint) <= FEW_TOPICS:
                self._active.add(watch)
            yield watch
        finally:
            watch.subscribers -= 1
            if not watch.subscribers:
                for watches in of_topic, self._waiting, self._active, self._due, self._full_poll.unread:
                    watches.discard(watch)
                if self.watches.get(key) is watch:
                    del self.watches[key]

    def note_ttl(self, ttl: int) -> None:
        """Note the ttl of a subscriber's topic, in milliseconds."""
        if self._hint_poll is not None:
            self._hint_poll.note_ttl(ttl)

    def note_hint(self, hint: str) -> bool:
        """Add a topic to the next poll. Returns whether it has subscribers here."""
        watches = self._by_hint.get(hint, ())
        self._due.update(watches)
        return bool(watches)

    def poll(self, read: Read) -> FeedPoll:
        """Read for the due and the active watches, and from time to time for all."""
        if self._schema_of_watcher is None:
            self._schema_of_watcher = read(self._context, self._operations.current_schema)
        if self._schema_of_watcher != self._schema:
            return self._pace_own_reads()
        now = time.monotonic()
        in_turn = self._full_poll.take_if_due(self._waiting, len(self._by_hint), now)
        if not self._waiting <= in_turn:
            self._poll_for_hints(read, now)
        urgent = self._take_urgent(now)
        watches = urgent | in_turn
        next_in = math.inf if self._waiting <= watches else self._full_poll.due_at - now
        if not watches:
            return FeedPoll(has_delivered=False, next_in=next_in)
        keys = self._operations.keys
        pages = read(self._context, poll_pages, keys, _positions(watches), _positions(urgent), self._disconnected_at)
        has_delivered = False
        for watch in watches:
            page: Page | None = pages.get(watch.position)
            if page is not None and page.has_news:
                self._finish(watch, page)
                has_delivered = True
            elif page is not None:
                watch.position = page.position
        return FeedPoll(has_delivered, next_in)

    def note_lost_connection(self) -> None:
        """Let the next poll compare each position with its head, before new entries reuse the ids of lost entries."""
        self._disconnected_at = time.time()
        self._due.update(self._waiting.copy())

    def wake_all(self, *, has_failed: bool) -> None:
        """Wake all subscribers without a page."""
        for watch in self._waiting.copy():
            watch.has_failed = has_failed
            self._finish(watch, None, must_read=has_failed)

    def _poll_for_hints(self, read: Read, now: float) -> None:
        if self._hint_poll is None or len(self._by_hint) <= FEW_TOPICS:
            return
        for hint in self._hint_poll.read_hints(read, now):
            self.note_hint(hint)

    def _take_urgent(self, now: float) -> set[Watch]:
        """Return the due and the active watches."""
        due = self._due.copy()
        self._due -= due
        self._active -= {watch for watch in self._active.copy() if now >= watch.started_at + ACTIVE_FOR}
        return (due | self._active) & self._waiting

    def _pace_own_reads(self) -> FeedPoll:
        """Let the subscribers poll, because the watcher would read the entries of another schema.

        An application can choose the `search_path` or the database of a tenant at each checkout.
        """
        for watch in self._waiting.copy():
            if time.monotonic() >= watch.started_at + OWN_READ_INTERVAL:
                self._finish(watch, None, must_read=True)
        return FeedPoll(has_delivered=False, next_in=OWN_READ_INTERVAL)

    def _finish(self, watch: Watch, page: Page | None, *, must_read: bool = False) -> None:
        self._waiting.discard(watch)  # its subscriber can be busy with a keep-alive for long
        watch.finish(page, must_read=must_read)


@contextmanager
def watching(
    database: Database, position: Position, schema: str | None, loop: Loop, *, ttl: int, is_active: bool
) -> Iterator[Watch]:
    """Let the watcher look for the page after a position during a block.

    `schema`: that of the subscriber, or None if an outage has kept it from asking. `loop`: that of an async subscriber.
    """
    watcher = database.watcher_for_feeds()
    context = database.context
    feed = watcher.feeds.of(
        (context.names, id(context.clock), schema), lambda: TopicFeed(context, OPERATIONS[database.dialect], schema)
    )
    feed.note_ttl(ttl)
    with feed.watching(position, loop, is_active=is_active) as watch:
        if watch.subscribers == 1:
            watcher.note_new_reader()
        yield watch


def _positions(watches: set[Watch]) -> set[Position]:
    return {watch.position for watch in watches}
