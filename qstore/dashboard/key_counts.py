"""Counts the keys of a localkv in the background, because that reads all keys."""

import logging
import threading
import time
from dataclasses import replace
from typing import NamedTuple

from qstore.backends.database.errors import in_one_line
from qstore.common.passwords import hide_passwords
from qstore.dashboard.request_context import KeyCount, localkv_of
from qstore.dashboard.source import Reachable, Source
from qstore.explore.rows import key_usage

MOST_ROWS = 12
"""The most prefixes, and the most topics, that a page lists."""

PATIENCE = 1.0
"""Seconds for which a request waits for a count. A later request gets the result of a slower count."""

QUICK = 0.15
"""Each request repeats a count that takes at most so many seconds."""

INTERVAL = 60.0
"""The least number of seconds for which the result of a slower count is shown."""

REST = 20
"""That result is also shown for at least so many times as long as the count has taken."""

_log = logging.getLogger("qstore.dashboard")


class _Result(NamedTuple):
    counted: KeyCount
    duration: float
    ended_at: float

    @property
    def is_quick(self) -> bool:
        return self.duration <= QUICK

    @property
    def age(self) -> float:
        return time.monotonic() - self.ended_at

    @property
    def is_due(self) -> bool:
        return self.is_quick or self.age >= max(INTERVAL, REST * self.duration)


class KeyCounts:
    """Runs the counts in threads, and keeps the latest result for each localkv. Only a request starts a count."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._lock = threading.Lock()
        self._threads: dict[str, threading.Thread] = {}
        self._results: dict[str, _Result] = {}

    def latest(self, store: str) -> KeyCount | None:
        """Return the latest count, and start another one if it is due. None until the first count has ended."""
        with self._lock:
            last = self._results.get(store)
            if last is None or last.is_due:
                self._start(store)
            thread = self._threads[store]
        is_worth_waiting = last is None or last.is_quick
        if is_worth_waiting:
            thread.join(PATIENCE)
        last = self._results.get(store)
        return None if last is None else replace(last.counted, age=last.age)

    def wait(self, timeout: float | None) -> None:
        """Wait until the running counts have ended."""
        with self._lock:
            threads = list(self._threads.values())
        for thread in threads:
            thread.join(timeout)

    def _start(self, store: str) -> None:
        if store not in self._threads or not self._threads[store].is_alive():
            thread = threading.Thread(target=self._run, args=[store], name="qstore-dashboard-keys", daemon=True)
            self._threads[store] = thread
            thread.start()

    def _run(self, store: str) -> None:
        began = time.monotonic()
        try:
            count = self._source.run(lambda target: self._count(target, store))
        except Exception as error:  # noqa: BLE001  the page shows it
            _log.exception("the count of the keys has failed")
            count = KeyCount(error=hide_passwords(in_one_line(error)))
        ended_at = time.monotonic()
        self._results[store] = _Result(count, ended_at - began, ended_at)

    def _count(self, target: Reachable, store: str) -> KeyCount:
        with self._source.open_view(target) as view:
            localkv = localkv_of(view, store)
            prefixes = key_usage.first_words(localkv)[:MOST_ROWS]
            total = key_usage.total(localkv)
            topics = key_usage.topics(localkv)
        topics.sort(key=lambda topic: -topic["size"])
        return KeyCount(prefixes, total, topics[:MOST_ROWS], topic_count=len(topics))
