"""Starts the threads that renew sync locks. Most locks end before their first renewal, and never get a thread."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import cache

from qstore.localkv.lock_state import Hold

DELAY = 0.5
"""The longest time in seconds for which a held lock has no thread."""

Renew = Callable[[Hold], None]


class RenewalThreads:
    """The locks of a process that have no thread yet. One timer starts the threads of all that are still held."""

    def __init__(self) -> None:
        self._delayed: dict[Hold, Renew] = {}
        self._timer_has_fired: threading.Event | None = None

    def start(self, hold: Hold, renew: Renew) -> None:
        """Run `renew` in a thread of its own, well before the first renewal is due."""
        if hold.until_renewal() < 2 * DELAY:
            _start_thread(hold, renew)
            return
        self._delayed[hold] = renew
        if self._timer_has_fired is None or self._timer_has_fired.is_set():
            self._start_timer()

    def cancel(self, hold: Hold) -> None:
        """Start no thread for a lock that has ended."""
        self._delayed.pop(hold, None)

    def _start_timer(self) -> None:
        has_fired = threading.Event()
        timer = threading.Timer(DELAY, self._start_delayed, [has_fired])
        timer.name = "qstore lock timer"
        timer.daemon = True
        timer.start()
        self._timer_has_fired = has_fired

    def _start_delayed(self, has_fired: threading.Event) -> None:
        has_fired.set()  # first, so that a lock which the loop misses starts a new timer
        for hold in self._delayed.copy():
            renew = self._delayed.pop(hold, None)
            if renew is None:
                continue
            try:
                _start_thread(hold, renew)
            except RuntimeError as error:  # the process has too many threads. This becomes the cause of LockLost
                hold.note_failed_renewal(error)


def renewal_threads() -> RenewalThreads:
    """Return the object of this process. A forked child has neither the timer nor the locks of its parent."""
    return _of_process(os.getpid())


@cache
def _of_process(_pid: int) -> RenewalThreads:
    return RenewalThreads()


def _start_thread(hold: Hold, renew: Renew) -> None:
    threading.Thread(target=renew, args=(hold,), name="qstore lock", daemon=True).start()
