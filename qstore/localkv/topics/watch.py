"""The wait of subscribers for their next page."""

import asyncio
import threading
import time
from contextlib import suppress
from typing import Any

from qstore.localkv.topics.reading import Page, Position

Loop = asyncio.AbstractEventLoop | None


class Watch:
    """The wait for one page. The subscribers of an event loop that are at the same position share it."""

    def __init__(self, position: Position, loop: Loop) -> None:
        self.position = position
        self.started_at = time.monotonic()
        self.subscribers = 0
        self.woken: Any = threading.Event() if loop is None else asyncio.Event()
        self.is_done = False
        self.page: Page | None = None
        self.must_read = False
        """Whether the watcher could not read, so that the subscribers read by themselves."""
        self.has_failed = False
        """Whether an error was the reason for that."""
        self._loop = loop

    def finish(self, page: Page | None, *, must_read: bool = False) -> None:
        """Wake the subscribers, from any thread."""
        self.page = page
        self.must_read = must_read
        self.is_done = True
        if self._loop is None:
            self.woken.set()
            return
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self.woken.set)
