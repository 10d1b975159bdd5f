"""One subscriber, sync or async. It reads its backlog through the pool, and then waits for the watcher's pages."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import cast

from qstore.backends.database.database import LONGEST_SLEEP, ClosedDatabase, Database
from qstore.backends.database.error_kinds import ERRORS, is_disconnect
from qstore.backends.database.transaction import Transaction
from qstore.errors import EntriesMissed, InvalidInput, StoreBusy
from qstore.localkv.topics.databases import OPERATIONS
from qstore.localkv.topics.feed import watching
from qstore.localkv.topics.reading import Page, Position, read_pages
from qstore.localkv.topics.watch import Loop, Watch

SILENCE = 10.0
"""Seconds without an answer after which a subscriber breaks the watcher's connection, so that it connects again."""


class Subscription[E]:
    """The state of one `subscribe`. Iterate over it with `for`, or on an async database with `async for`."""

    def __init__(
        self,
        database_of: Callable[[], Database],
        position: Position,
        decode: Callable[[int, bytes], E],
        *,
        ttl: int,
        wait: float,
        keep_alive: float,
    ) -> None:
        self._database_of = database_of
        self._database = database_of()
        if wait and self._database.is_callers:
            raise InvalidInput(
                "wait",
                "expected wait=0 in your own transaction, which would stay open while the subscriber waits. To wait for"
                " entries, use a repository on the engine",
            )
        self._position = position
        self._ttl = ttl
        self._wait = wait
        self._decode = decode
        self._keep_alive = keep_alive
        self._ends = math.inf
        self._keep_alive_at = math.inf
        self._is_active = False
        """Whether the watcher has delivered the last page, so that more entries are likely."""
        self._reads_by_itself = True
        self._watcher_has_failed = False
        self._schema: str | None = None
        """Where this subscriber's connections find the store. The first read asks, if the subscriber may wait."""

    def __iter__(self) -> Iterator[E | None]:
        self._restart_timers()
        while True:
            if self._reads_by_itself:
                page = self._read()
            else:
                with self._watching(None) as watch:
                    for seconds in self._sleeps(watch):
                        watch.woken.wait(min(seconds, LONGEST_SLEEP))
                        yield from self._keep_alive_if_due(watch)
                page = self._page_of(watch)
            yield from self._entries_of(page)
            if self._is_over:
                return

    async def __aiter__(self) -> AsyncIterator[E | None]:
        self._restart_timers()
        while True:
            if self._reads_by_itself:
                page = await self._read_async()
            else:
                with self._watching(asyncio.get_running_loop()) as watch:
                    for seconds in self._sleeps(watch):
                        await _wait_at_most(watch.woken, seconds)
                        for keep_alive in self._keep_alive_if_due(watch):
                            yield keep_alive
                page = self._page_of(watch)
            for entry in self._entries_of(page):
                yield entry
            if self._is_over:
                return

    def _read(self) -> Page | None:
        with self._outlasting_outages():
            return self._own_page(self._start_read())
        return None

    async def _read_async(self) -> Page | None:
        with self._outlasting_outages():
            return self._own_page(await cast("Awaitable[dict[Position, Page]]", self._start_read()))
        return None

    def _watching(self, loop: Loop) -> AbstractContextManager[Watch]:
        """The watch lasts through the keep-alives, so that these cost no statement."""
        return watching(self._database, self._position, self._schema, loop, ttl=self._ttl, is_active=self._is_active)

    def _start_read(self) -> dict[Position, Page]:
        return self._database.read(self._read_in)

    def _read_in(self, tx: Transaction) -> dict[Position, Page]:
        operations = OPERATIONS[self._database.dialect]
        if self._wait and self._schema is None:
            self._schema = operations.current_schema(tx)
        return read_pages(tx, operations.keys, [self._position])

    def _own_page(self, pages: dict[Position, Page]) -> Page:
        page = pages[self._position]
        self._reads_by_itself = not page.position.is_at_end
        return page

    @contextmanager
    def _outlasting_outages(self) -> Iterator[None]:
        """If the database is busy or unreachable, leave the next page to the watcher, which connects again."""
        try:
            yield
        except Exception as error:
            # A pool's listener that has also failed for the watcher can have an outage too, as when it fetches a token.
            can_pass = isinstance(error, (OSError, *ERRORS)) or self._watcher_has_failed
            is_temporary = isinstance(error, StoreBusy) or (can_pass and is_disconnect(error))
            was_reached = self._database.engine.dialect.server_version_info is not None
            if not (self._wait and is_temporary and was_reached):
                raise
            self._reads_by_itself = False

    def _sleeps(self, watch: Watch) -> Iterator[float]:
        """Yield the seconds of each sleep until the watch or the subscription ends."""
        while not watch.is_done and not self._is_over:
            left = min(self._ends, self._keep_alive_at) - time.monotonic()
            yield left if left < 2 * SILENCE else SILENCE  # the usual keep-alive of 15 s then needs one wake-up
            if not watch.is_done:
                self._database.watcher_for_feeds().end_silent_read(time.monotonic() - SILENCE)

    def _keep_alive_if_due(self, watch: Watch) -> Iterator[None]:
        is_silent = watch.page is None and time.monotonic() >= self._keep_alive_at
        if is_silent and not self._is_over:
            yield None
            self._keep_alive_at = time.monotonic() + self._keep_alive

    def _page_of(self, watch: Watch) -> Page | None:
        self._is_active = watch.page is not None
        self._reads_by_itself = watch.must_read
        self._watcher_has_failed = watch.has_failed
        return watch.page

    def _entries_of(self, page: Page | None) -> Iterator[E]:
        if page is None:
            return
        if page.gap is not None:
            raise EntriesMissed(self._position.topic, after=self._position.after, **page.gap._asdict())
        self._position = page.position
        for id, value in page.entries:
            yield self._decode(id, value)
        if page.entries:
            self._restart_timers()

    def _restart_timers(self) -> None:
        now = time.monotonic()
        self._ends = now + self._wait
        self._keep_alive_at = now + self._keep_alive

    @property
    def _is_over(self) -> bool:
        if isinstance(self._database_of(), ClosedDatabase):
            return True
        return not self._reads_by_itself and time.monotonic() >= self._ends


async def _wait_at_most(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
