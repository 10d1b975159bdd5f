"""The periodic work beside the handlers. It has a thread or task of its own, and connections of its own."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from qstore.worker.handling import Handling
from qstore.worker.runtime import Runtime
from qstore.worker.store import TRANSIENT, Store

INTERVAL = 0.1
"""Seconds between two rounds."""

PAUSE_AFTER_ERROR = 1.0

CHECK_INTERVAL = 10.0
"""Seconds without a call of the store after which the worker checks that it still reaches it."""


class Duties:
    """Runs each duty once in a round. A duty that is needed less often looks at the time itself."""

    def __init__(
        self, runtime: Runtime, store: Store, handling: Handling, on_error: Callable[[Exception], None]
    ) -> None:
        self._runtime, self._store, self._handling, self._on_error = runtime, store, handling, on_error
        self._checked_at = time.monotonic()
        self._ended = runtime.new_event()

    def run(self) -> None:
        """Do the duties until `end` is called."""
        leases, pause = self._handling.leases, INTERVAL
        try:
            while not self._ended.wait(pause):
                pause = INTERVAL
                for duty in (leases.end_late_handlers, leases.renew, self._send_acks, self._check_store):
                    try:
                        duty()
                    except Exception as error:  # noqa: BLE001  the other duties must go on
                        self._on_error(error)
                        pause = PAUSE_AFTER_ERROR
        finally:
            self._runtime.finish(self._store.spare.close())

    def end(self) -> None:
        """Begin no other round."""
        self._ended.set()

    def _send_acks(self) -> None:
        """Ack messages whose thread has gone on to a slow handler."""
        self._handling.send_acks(self._store.spare)

    def _check_store(self) -> None:
        """Keep `is_healthy` true while all handlers are busy, and no lease is due."""
        store, now = self._store, time.monotonic()
        if now - max(store.reached_at, self._checked_at) < CHECK_INTERVAL or not store.held:
            return
        self._checked_at = now
        if self._handling.turns.is_taken:  # a session has the write lock, for which a call would wait
            store.reached_at = now
            return
        with suppress(*TRANSIENT):
            store.call(store.spare.delete_dead_letters, [])
