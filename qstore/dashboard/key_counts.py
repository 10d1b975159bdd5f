"""Counts the keys of a localkv in the background, because that reads all keys with a prefix."""

from __future__ import annotations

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
from qstore.localkv.topics.layout import ENTRY_PREFIX, HEAD_PREFIX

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

MOST_RUNNING = 2
MOST_KEPT = 100

_log = logging.getLogger("qstore.dashboard")

_Subject = tuple[str, str]
"""The name of a localkv, and a prefix."""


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
    """Runs the counts in threads, and keeps their latest results. Only a request starts a count."""

    def __init__(self, source: Source, *, show_payloads: bool) -> None:
        self._source = source
        self._show_payloads = show_payloads
        self._lock = threading.Lock()
        self._threads: dict[_Subject, threading.Thread] = {}
        self._results: dict[_Subject, _Result] = {}

    def latest(self, store: str, prefix: str) -> KeyCount | None:
        """Return the latest count, and start another one if it is due. None until the first count has ended."""
        subject = store, prefix
        with self._lock:
            last = self._results.get(subject)
            if last is None or last.is_due:
                self._start(subject)
            thread = self._threads.get(subject)
        is_worth_waiting = last is None or last.is_quick
        if thread is not None and is_worth_waiting:
            thread.join(PATIENCE)
        last = self._results.get(subject)
        return None if last is None else replace(last.counted, age=last.age)

    def wait(self, timeout: float | None) -> None:
        """Wait until the running counts have ended."""
        with self._lock:
            threads = list(self._threads.values())
        for thread in threads:
            thread.join(timeout)

    def _start(self, subject: _Subject) -> None:
        self._threads = {running: thread for running, thread in self._threads.items() if thread.is_alive()}
        if subject not in self._threads and len(self._threads) < MOST_RUNNING:
            thread = threading.Thread(target=self._run, args=subject, name="qstore-dashboard-keys", daemon=True)
            self._threads[subject] = thread
            thread.start()

    def _run(self, store: str, prefix: str) -> None:
        began = time.monotonic()
        try:
            count = self._source.run(lambda target: self._count(target, store, prefix))
        except Exception as error:  # noqa: BLE001  the page shows it
            _log.exception("the count of the keys has failed")
            count = KeyCount(error=hide_passwords(in_one_line(error)))
        ended_at = time.monotonic()
        with self._lock:
            self._results.pop((store, prefix), None)
            self._results[store, prefix] = _Result(count, ended_at - began, ended_at)
            if len(self._results) > MOST_KEPT:
                del self._results[next(iter(self._results))]

    def _count(self, target: Reachable, store: str, prefix: str) -> KeyCount:
        with self._source.open_view(target) as view:
            localkv = localkv_of(view, store, show_payloads=self._show_payloads)
            prefixes = key_usage.shared_prefixes(localkv, prefix, MOST_ROWS)
            total = key_usage.total(localkv, prefix)
            leads_to_topics = HEAD_PREFIX.startswith(prefix) or ENTRY_PREFIX.startswith(prefix)
            topics = key_usage.topics(localkv) if leads_to_topics else []
        topics.sort(key=lambda topic: -topic["size"])
        return KeyCount(prefixes, total, topics[:MOST_ROWS], topic_count=len(topics))
