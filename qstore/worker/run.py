"""One run of a worker.

Several threads or tasks run `handle_messages`. One of them at a time claims messages, for itself and for the idle ones.
Another thread or task runs `supervise`, which renews the leases.
"""

from __future__ import annotations

import math
import time
from collections import deque
from contextlib import suppress
from typing import Any

from qstore.backends.database.errors import in_one_line
from qstore.errors import BackendUnsupported, StoreBusy
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository
from qstore.worker.delivery import Delivery
from qstore.worker.handling import STALE, TRANSIENT, Handling
from qstore.worker.reports import logger
from qstore.worker.runtime import Runtime
from qstore.worker.settings import Settings

CLAIM_WAIT = 1.0
"""Seconds that a claim waits for messages. Then the worker checks whether it should stop. If it drains the queue, these
are the seconds between two claims while a handler is running."""

POLL_INTERVAL = 0.005
"""Seconds between two checks whether the other handlers have ended."""

RENEWAL_RETRY = 1.0
"""Seconds until the next attempt, if a lease could not be renewed."""

INTERVAL = 0.1
"""Seconds between two calls of `supervise`."""

BATCH_TIME = 0.02
"""Seconds that a thread may need for the messages that it takes at a time."""

MAX_BATCH = 100

LONGEST_WAIT = 0.2
"""Seconds after which the other messages of a thread go back to the queue, if one takes longer than expected."""

SUSPICIOUS_ATTEMPT = 3
"""The attempt at which a message is handled alone if its lease has expired, or the last attempt if that is earlier."""


class Run:
    """Claims and handles messages until it is stopped or, if it drains the queue, until there are none."""

    def __init__(self, settings: Settings, runtime: Runtime, *, is_draining: bool) -> None:
        self._settings, self._runtime, self._is_draining = settings, runtime, is_draining
        self.handling = Handling(settings, runtime)
        self._claiming = runtime.new_lock()
        self._ready: deque[Delivery] = deque()
        """Claimed messages for the idle threads."""
        self._is_careful = False
        """Whether to claim only one message, because the last one was handled alone."""
        self._has_claimed = False
        """Whether the store has worked. Then a server that accepts only reads is one that was replaced just now."""
        self.stops_at: float | None = None
        """When the grace period ends. None until the worker is stopped."""
        self.error: BaseException | None = None

    def stop(self, grace: float | None = None) -> None:
        """Claim no more messages, and let the handlers finish within the grace period."""
        ends = time.monotonic() + (self._settings.grace if grace is None else grace)
        self.stops_at = self.handling.ends_at = min(ends, self.handling.ends_at)

    # ---- in the threads or tasks that handle messages

    def handle_messages(self) -> None:
        """Handle messages until the run is stopped."""
        try:
            while deliveries := self._next():
                self.handling.handle(deliveries)
        except BaseException as error:  # noqa: BLE001  raised by the thread that started the run
            self.error = error
            self.stop()

    def _next(self) -> list[Delivery]:
        """Return the next messages for a thread: one, or several if the handlers are quick. None if the run ends."""
        with self._claiming:
            while not self._ready:
                if self.stops_at is not None:
                    return []
                count_held = len(self.handling.held)
                messages = self._claim()
                if messages:
                    self._receive(messages)
                elif messages is not None and self._is_draining:
                    if count_held == 0:
                        self.stop()
                    self._wait_for_handler(count_held)
            taken = [self._ready.popleft() for _ in range(min(self._batch_size(), len(self._ready)))]
        for delivery in taken[1:]:
            delivery.waits_until = time.monotonic() + LONGEST_WAIT
        return taken

    def _wait_for_handler(self, count_held: int) -> None:
        """Wait until one of the other handlers has ended, because it can make messages available."""
        ends = time.monotonic() + CLAIM_WAIT
        while len(self.handling.held) == count_held and self.stops_at is None and time.monotonic() < ends:
            self._runtime.pause(POLL_INTERVAL)

    def _batch_size(self) -> int:
        """Return how many messages a thread takes at a time, so that quick handlers need few transactions."""
        return max(1, min(int(BATCH_TIME / max(self.handling.usual_duration, 1e-6)), MAX_BATCH))

    def _claim(self) -> list[Any] | None:
        """Claim messages for the idle threads. Returns None if the store is not available."""
        settings, queue, handling = self._settings, self._settings.queue, self.handling
        idle = max(1, settings.concurrency - len(handling.held) - len(handling.abandoned))
        count = 1 if self._is_careful else min(idle * self._batch_size(), max(idle, MAX_BATCH))
        wait = 0 if self._is_draining else CLAIM_WAIT
        try:
            if isinstance(queue, (LocalQueueRepository, AsyncLocalQueueRepository)):
                received = self._runtime.claim(queue.receive, count, visibility_timeout=settings.visibility, wait=wait)
            else:
                received = self._runtime.claim(
                    queue.claim_many, settings.worker_id, count, settings.visibility, wait=wait
                )
            self._has_claimed = True
            return list(received)
        except TRANSIENT as error:
            is_unfit = isinstance(error, BackendUnsupported) and not self._has_claimed
            if is_unfit or (self._is_draining and not isinstance(error, StoreBusy)):
                raise
            logger.warning("cannot claim messages, trying again: %s", in_one_line(error))
            self._runtime.pause(1)
            return None

    def _receive(self, messages: list[Any]) -> None:
        suspect = next(filter(self._may_crash, messages), None)
        self._is_careful = suspect is not None
        if suspect is None:
            self._ready.extend(map(self._hold, messages))
            return
        # Handle this message alone: no other thread claims at the same time. The other messages go back, which does not
        # count as an attempt.
        for message in messages:
            if message is not suspect:
                self._give_back(message)
        delivery = self._hold(suspect)
        while len(self.handling.held) > 1 and self.stops_at is None:
            self._runtime.pause(POLL_INTERVAL)
        if self.stops_at is None:
            self.handling.handle([delivery])
        else:
            if delivery.decide():
                self._give_back(delivery.message)
            self.handling.held.discard(delivery)

    def _may_crash(self, message: Any) -> bool:
        """Whether to handle a message alone, so that a crash does not turn the others into dead letters.

        A killed worker loses all of its messages, so a single expired lease is no reason.
        """
        limit = self._settings.max_attempts or math.inf
        return bool(message.previous_lease_expired) and min(SUSPICIOUS_ATTEMPT, limit) <= message.attempt <= limit

    def _give_back(self, message: Any) -> bool:
        """Return a message to the queue. Returns False if the store is not available. Then the lease expires."""
        try:
            with suppress(*STALE):
                self.handling.call(self._settings.queue.give_back, message)
        except TRANSIENT:
            return False
        return True

    def _hold(self, message: Any) -> Delivery:
        delivery = Delivery(message, self._runtime.new_lock(), self._settings.visibility)
        self.handling.held.add(delivery)
        return delivery

    # ---- in the thread or task that started the run

    def supervise(self) -> None:
        """Renew leases, and take messages from handlers whose time is over. To be called every `INTERVAL` seconds."""
        now = time.monotonic()
        is_over = self.stops_at is not None and now >= self.stops_at
        held = tuple(self.handling.held)
        running = [delivery for delivery in held if delivery.started is not None]
        # First take all messages from handlers whose time is over: one of them can hold SQLite's write lock, which is
        # necessary to return any message.
        late = [each for each in running if (is_over or now >= each.ends_at) and self._take_from_handler(each)]
        for delivery in late:
            self._return_late(delivery, is_over=is_over)
        is_available = not any(delivery.holds_write_lock for delivery in tuple(self.handling.held))
        for delivery in sorted(held, key=lambda each: each.renew_at):
            if not is_available:  # each call would wait for it. First check again whether the worker should stop
                break
            if delivery.started is None and (is_over or now >= delivery.waits_until):
                is_available = self._return_unstarted(delivery)
            elif now >= delivery.renew_at and delivery.is_renewed:
                is_available = self._renew(delivery)
        self.handling.send_acks()

    def _return_unstarted(self, delivery: Delivery) -> bool:
        """Return a message that waits behind another one whose handler is slower than usual.

        Returns False if the store is not available.
        """
        with delivery.lock:
            if delivery.started is not None:
                return True
            delivery.is_abandoned = True
        is_available = self._give_back(delivery.message)
        self.handling.held.discard(delivery)
        return is_available

    def _renew(self, delivery: Delivery) -> bool:
        """Renew a lease. Returns False if the store is not available."""
        with delivery.lock:
            if not delivery.is_renewed:
                return True
            try:
                extended = self.handling.call(self._settings.queue.extend, delivery.message, delivery.visibility)
            except STALE as error:
                reason = in_one_line(error)
            except TRANSIENT as error:
                logger.warning("%s: cannot renew the lease, trying again: %s", delivery, in_one_line(error))
                delivery.renew_at = time.monotonic() + RENEWAL_RETRY
                return False
            else:
                delivery.renewed(extended or delivery.message)
                return True
        if self._take_from_handler(delivery):
            self.handling.report("lost", delivery, reason=reason)
        return True

    def _return_late(self, delivery: Delivery, *, is_over: bool) -> None:
        """Try a message again that was taken from its handler. `is_over`: because the worker stops."""
        if not is_over:
            timeout = self._settings.timeout
            self.handling.fail(delivery, TimeoutError(f"the handler ran longer than its timeout of {timeout:g} s"))
        elif self.handling.settle(delivery, self._settings.queue.nack, 0):
            logger.warning("%s was returned to the queue: its handler did not end within the grace period", delivery)

    def _take_from_handler(self, delivery: Delivery) -> bool:
        """Returns False if the handler has just ended."""
        self.handling.abandoned.add(delivery)
        if not delivery.abandon():
            self.handling.abandoned.discard(delivery)
            return False
        self.handling.held.discard(delivery)
        self._runtime.interrupt(delivery)
        return True
