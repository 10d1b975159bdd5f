"""The worker's calls of its queue, and what it does while the store is not available."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from qstore.backends.database.errors import ERRORS, in_one_line
from qstore.backends.database.watcher import EndableWait
from qstore.errors import BackendUnsupported, StaleLease, StaleReceipt, StoreBusy, StoreFull
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository
from qstore.repository import end_silent_calls
from qstore.worker.delivery import Delivery
from qstore.worker.reports import log
from qstore.worker.runtime import Runtime
from qstore.worker.settings import Settings

STALE = (StaleLease, StaleReceipt)
"""The errors if the worker no longer has a message."""

TRANSIENT = (StoreBusy, StoreFull, BackendUnsupported, OSError, *ERRORS)
"""Errors after which a call may succeed later: a lock timeout, a full disk, a server that restarts or is a replica."""

LONGEST_SILENCE, LONGEST_SILENCE_AFTER_GRACE = 30.0, 2.0
"""Seconds for which a call waits for the server's answer."""

LONGEST_UNWATCHED = 3.0
"""Seconds after which the worker claims again if the watcher has not confirmed that the queue is empty."""


class Store:
    """One queue of a run, and the messages that the run holds. Several threads or tasks share it."""

    def __init__(self, settings: Settings, runtime: Runtime, spare: Any) -> None:
        self._settings, self._runtime = settings, runtime
        self.queue = settings.queue
        self.spare = spare
        """The queue for the worker's duties. It works also if the handlers use all connections of the application."""
        self._is_localqueue = isinstance(self.queue, (LocalQueueRepository, AsyncLocalQueueRepository))
        self.held: set[Delivery] = set()
        """The messages that the worker has claimed, until the store knows what happens to them."""
        self.abandoned: set[Delivery] = set()
        """Messages that were taken from their handlers, while these are still running."""
        self.stops_at = math.inf
        """When the grace period ends, after the worker was stopped."""
        self.reached_at = -math.inf
        """When the last call has succeeded."""
        self._wait = EndableWait()
        """The wait of the latest claim."""
        self._unavailable: Exception | None = None
        """The error if the store was not available after the grace period. Then the leases expire."""

    @property
    def is_stopped(self) -> bool:
        """Whether the worker claims no more messages."""
        return self.stops_at != math.inf

    @property
    def answered_at(self) -> float:
        """When the store has last answered a call, or the watcher of a waiting claim."""
        call = self._wait.call
        return self.reached_at if call is None else max(self.reached_at, call.empty_at)

    def stop(self, ends: float) -> None:
        """Claim no more messages. `ends`: the end of the grace period. A signal handler can call this."""
        self.stops_at = min(ends, self.stops_at)
        self._wait.end()

    @property
    def is_idle(self) -> bool:
        """Whether a claim waits, because no message is ready for this worker."""
        return (call := self._wait.call) is not None and not call.is_finished

    def end_wait(self) -> None:
        """Let a claim that waits return without a message."""
        if not self._wait.is_ended:
            self._wait.end()

    def claim(self, count: int, wait: float) -> list[Any]:
        """Take messages."""
        if wait:
            wait = self._wait = EndableWait(wait)
            if self.is_stopped:  # `stop` has ended the previous wait
                return []
        settings, claim = self._settings, self._runtime.claim
        if self._is_localqueue:
            found = claim(self.queue.receive, count, visibility_timeout=settings.visibility, wait=wait)
        else:
            arguments = settings.worker_id, count, settings.visibility, settings.min_priority
            found = claim(self.queue.claim_many, *arguments, wait=wait)
        self.reached_at = time.monotonic()
        return list(found)

    def call(self, method: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        """Call a method of the queue. After the grace period, wait only once for a store that is not available."""
        if self._unavailable is not None:
            raise self._unavailable
        try:
            result = self._runtime.call(method, *args, **kwargs)
        except TRANSIENT as error:
            if time.monotonic() >= self.stops_at:
                self._unavailable = error
            raise
        self.reached_at = time.monotonic()
        return result

    def call_with_lease(self, method: Callable[..., Any], delivery: Delivery, *args: object, **kwargs: object) -> Any:
        """Call a method with the newest lease, also if the handler itself has extended the lease."""
        try:
            return self.call(method, delivery.message, *args, **kwargs)
        except StaleLease as error:
            is_claimed_again = any(other is not delivery and other.id == delivery.id for other in tuple(self.held))
            if error.lease is None or is_claimed_again:
                raise
            delivery.message = error.lease
        return self.call(method, delivery.message, *args, **kwargs)

    def renew(self, delivery: Delivery) -> None:
        """Renew a lease. StaleLease or StaleReceipt also if the handler itself has returned the message."""
        call = partial(self.call_with_lease, self.spare.extend, delivery, delivery.visibility)
        delivery.renewed(call(strict=True) if self._is_localqueue else call())

    def settle(self, method: Callable[..., object], delivery: Delivery, *args: object, **kwargs: object) -> bool:
        """Tell the store what happens to a message. Returns False if the worker has lost it.

        While the store is not available, repeat the call until the lease expires or the grace period ends.
        """
        ends = time.monotonic() + min(delivery.visibility, self._settings.visibility)
        while True:
            try:
                self.call_with_lease(method, delivery, *args, **kwargs)
                return True
            except STALE as error:
                return error.is_gone  # the handler itself can have acked it
            except TRANSIENT as error:
                if time.monotonic() >= min(ends, self.stops_at):
                    log(logging.WARNING, "%s: the store is not available: %s", delivery, in_one_line(error))
                    return False
                self._runtime.pause(0.1)

    def give_back(self, queue: Any, message: Any, delay: float = 0) -> bool:
        """Return a message whose handler has not started. Returns False if the store is not available."""
        try:
            with suppress(*STALE):
                self.call(queue.give_back, message, delay)
        except TRANSIENT:
            return False
        return True

    def end_silent_calls(self) -> None:
        """Let calls fail whose connections no longer answer. This does not wait."""
        # If the watcher's connection is silent, the next claim finds the messages, or that its own is silent too.
        wait = self._wait
        if wait.call is not None and not wait.is_ended and time.monotonic() - wait.call.empty_at > LONGEST_UNWATCHED:
            wait.end()
        limit = LONGEST_SILENCE_AFTER_GRACE if time.monotonic() >= self.stops_at else LONGEST_SILENCE
        if end_silent_calls(self.queue, limit) + end_silent_calls(self.spare, limit):
            log(logging.WARNING, "the server has not answered for %g s. The worker has closed the connection", limit)
