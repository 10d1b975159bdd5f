"""Claims messages. One thread or task at a time does this, for itself and for the idle ones."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from typing import Any

from qstore.backends.database.errors import in_one_line
from qstore.errors import BackendUnsupported, StoreBusy
from qstore.worker.delivery import Delivery
from qstore.worker.handling import Handling
from qstore.worker.reports import log
from qstore.worker.runtime import Runtime
from qstore.worker.settings import Settings
from qstore.worker.store import TRANSIENT, Store

CLAIM_WAIT = 1.0
"""Seconds that a claim waits for messages. Then the worker checks whether it should stop. If it drains the queue, these
are the seconds between two claims while a handler is running."""

POLL_INTERVAL = 0.005
"""Seconds between two checks whether the other handlers have ended."""

BATCH_TIME = 0.06
"""Seconds that a thread may need for the messages that it takes at a time."""

MAX_BATCH = 100

LONGEST_WAIT = 0.2
"""Seconds after which the other messages of a thread go back to the queue, if one takes longer than expected."""

SUSPICIOUS_ATTEMPT = 3
"""The attempt at which a message is handled alone if its lease has expired, or the last attempt if that is earlier."""


class Claiming:
    """Gives each thread its next messages."""

    def __init__(
        self, settings: Settings, runtime: Runtime, store: Store, handling: Handling, *, is_draining: bool
    ) -> None:
        self._settings, self._runtime, self._store, self._handling = settings, runtime, store, handling
        self._is_draining = is_draining
        self._lock = runtime.new_lock()
        self._ready: deque[Delivery] = deque()
        """Claimed messages for the idle threads."""
        self._is_careful = False
        """Whether to claim only one message, because the last one was handled alone."""
        self._expects_last_attempts = settings.max_attempts == 1
        """Whether to claim only for free threads. After a crash, each message at its last attempt is a dead letter."""
        self._is_drained = False
        self.has_claimed = False
        """Whether the store has worked. Then a server that accepts only reads is one that was replaced just now."""

    def next(self) -> list[Delivery]:
        """Return the next messages for a thread: one, or several if the handlers are quick. None if the run ends."""
        with self._lock:
            while not self._ready:
                if self._store.is_stopped or self._is_drained:
                    return []
                count_held = len(self._store.held)
                messages = self._claim()
                if messages:
                    self._receive(messages)
                elif messages is not None and self._is_draining:
                    self._is_drained = count_held == 0
                    self._wait_for_handler(count_held)
            taken = [self._ready.popleft() for _ in range(min(self._batch_size(), len(self._ready)))]
        for delivery in taken[1:]:
            delivery.ends_at = time.monotonic() + LONGEST_WAIT
        return taken

    def _wait_for_handler(self, count_held: int) -> None:
        """Wait until one of the other handlers has ended, because it can make messages available."""
        store, ends = self._store, time.monotonic() + CLAIM_WAIT
        while len(store.held) == count_held > 0 and not store.is_stopped and time.monotonic() < ends:
            self._runtime.pause(POLL_INTERVAL)

    def _batch_size(self) -> int:
        """Return how many messages a thread takes at a time, so that quick handlers need few transactions."""
        if self._expects_last_attempts:
            return 1
        return max(1, min(int(BATCH_TIME / max(self._handling.usual_duration, 1e-6)), MAX_BATCH))

    def _idle(self) -> int:
        return max(1, self._settings.concurrency - len(self._store.held) - len(self._store.abandoned))

    def _claim(self) -> list[Any] | None:
        """Claim messages for the idle threads. Returns None if the store is not available."""
        idle = self._idle()
        count = 1 if self._is_careful else min(idle * self._batch_size(), max(idle, MAX_BATCH))
        try:
            messages = self._store.claim(count, 0 if self._is_draining else CLAIM_WAIT)
        except TRANSIENT as error:
            is_unfit = isinstance(error, BackendUnsupported) and not self.has_claimed
            if is_unfit or (self._is_draining and not isinstance(error, StoreBusy)):
                raise
            log(logging.WARNING, "cannot claim messages, trying again: %s", in_one_line(error))
            if not self._store.is_stopped:
                self._runtime.pause(1)
            return None
        self.has_claimed = True
        return messages

    def _receive(self, messages: list[Any]) -> None:
        suspect = next(filter(self._may_crash, messages), None)
        self._is_careful = suspect is not None
        self._expects_last_attempts = any(map(self._settings.is_last_attempt, messages))
        kept = [suspect] if self._is_careful else messages[: self._idle()] if self._expects_last_attempts else messages
        for message in messages if len(kept) < len(messages) else ():
            if not any(message is each for each in kept):
                self._store.give_back(self._store.queue, message)  # this does not count as an attempt
        deliveries = [Delivery(message, self._runtime.new_lock(), self._settings.visibility) for message in kept]
        self._store.held.update(deliveries)
        if self._is_careful:
            self._handle_alone(*deliveries)
        else:
            self._ready.extend(deliveries)

    def _handle_alone(self, delivery: Delivery) -> None:
        """Handle a message while no other handler runs. No other thread claims at the same time."""
        store = self._store
        while len(store.held) > 1 and not store.is_stopped:
            self._runtime.pause(POLL_INTERVAL)
        if not store.is_stopped:
            self._handling.handle([delivery])
            return
        if delivery.decide():
            store.give_back(store.queue, delivery.message)
        store.held.discard(delivery)

    def _may_crash(self, message: Any) -> bool:
        """Whether to handle a message alone, so that a crash does not turn the others into dead letters.

        A killed worker loses all of its messages, so a single expired lease is no reason.
        """
        limit = self._settings.max_attempts or math.inf
        return bool(message.previous_lease_expired) and min(SUSPICIOUS_ATTEMPT, limit) <= message.attempt <= limit
