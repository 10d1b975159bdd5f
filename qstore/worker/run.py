"""One run of a worker.

Several threads or tasks run `handle_messages`, and another one runs the duties. The thread or task that has started the
run calls `supervise`. It never waits for the store, so the run ends in time whatever the server does.
"""

from __future__ import annotations

import logging
import time
from typing import Literal

from qstore.worker.claiming import Claiming
from qstore.worker.duties import Duties
from qstore.worker.handling import Handling
from qstore.worker.reports import Reporter, log
from qstore.worker.runtime import Runtime
from qstore.worker.settings import Settings
from qstore.worker.store import Store

Mode = Literal["run", "drain", "background"]
"""`drain` raises each error. `run` raises those before the first claim. In the background, the worker only logs."""

HEALTHY_FOR = 30.0
"""Seconds after its last call of the store for which a worker counts as healthy."""

LONGEST_ENDING = 5.0
"""Seconds after the grace period in which the worker returns its messages. Then their leases expire instead."""

SHORTEST_STALL = 0.5


class Run:
    """Claims and handles messages until it is stopped or, if it drains the queue, until there are none."""

    def __init__(self, settings: Settings, runtime: Runtime, mode: Mode) -> None:
        self._settings, self._runtime, self._mode = settings, runtime, mode
        self.store = Store(settings, runtime)
        self._report = Reporter(settings.worker_id, settings.on_event, runtime)
        self._handling = Handling(settings, runtime, self.store, self._report, self._on_error)
        self._claiming = Claiming(settings, runtime, self.store, self._handling, is_draining=mode == "drain")
        self.duties = Duties(runtime, self.store, self._handling, self._on_error)
        self._error: BaseException | None = None
        self._supervised_at = time.monotonic()

    @property
    def is_healthy(self) -> bool:
        """Whether the run has reached its store recently."""
        return time.monotonic() - self.store.reached_at <= HEALTHY_FOR

    @property
    def is_overdue(self) -> bool:
        """Whether the run must end without waiting any longer for its threads."""
        return time.monotonic() >= self.store.stops_at + LONGEST_ENDING

    def stop(self, grace: float | None = None) -> None:
        """Claim no more messages, and let the handlers finish within the grace period."""
        ends = time.monotonic() + (self._settings.grace if grace is None else grace)
        self.store.stops_at = min(ends, self.store.stops_at)

    def result(self) -> int:
        """Return how many messages were acked or became dead letters, or raise the error that has ended the run."""
        if self._error is not None:
            raise self._error
        return self._report.count_finished()

    def handle_messages(self) -> None:
        """Handle messages until the run is stopped."""
        while True:
            try:
                if not (deliveries := self._claiming.next()):
                    return
                self._handling.handle(deliveries)
            except Exception as error:  # noqa: BLE001  it is logged, or raised by the thread that started the run
                self._on_error(error)
                if not self.store.is_stopped:
                    self._runtime.pause(1)
            except BaseException as error:  # noqa: BLE001  the same
                self._error = error
                self.stop()
                return

    def supervise(self) -> None:
        """Notice what keeps the duties from running. To be called about ten times a second."""
        now, settings = time.monotonic(), self._settings
        stalled, self._supervised_at = now - self._supervised_at, now
        if stalled > max(settings.visibility * 2 / 3, SHORTEST_STALL):
            text = "%s for %.1f s, so leases were not renewed in time. Other workers can have taken the messages"
            log(logging.WARNING, text, self._runtime.stalled, stalled)
        self.store.end_silent_calls()
        # A task that was cancelled gets a second to end by itself.
        if settings.ends_after_timeout and any(now >= each.ends_at + 1 for each in tuple(self.store.abandoned)):
            self.stop(grace=settings.timeout)

    def _on_error(self, error: Exception) -> None:
        if self._mode == "drain" or (self._mode == "run" and not self._claiming.has_claimed):
            self._error = self._error or error
            self.stop()
        else:
            log(logging.ERROR, "the worker goes on after an error: %r", error, error=error)
