"""Runs a message that may crash the process alone, so that a crash does not turn other messages into dead letters."""

from __future__ import annotations

import math
import threading
from contextlib import suppress

from qstore.worker.delivery import Delivery
from qstore.worker.handling import Handling
from qstore.worker.lanes.draining import CLAIM_INTERVAL, POLL_INTERVAL
from qstore.worker.runtime import Runtime
from qstore.worker.store.consumer import Consumer

SUSPICIOUS_ATTEMPT = 3
"""The attempt at which a message is handled alone if its lease has expired, or the last attempt if that is earlier."""


class Isolation:
    """The suspect of one queue. No other handler or claim of the queue runs beside it, and no other suspect."""

    def __init__(
        self, runtime: Runtime, consumer: Consumer, handling: Handling, earlier: Isolation | None, *, is_draining: bool
    ) -> None:
        self._runtime = runtime
        self._consumer = consumer
        self._handling = handling
        self._is_draining = is_draining
        self.turn: threading.Lock = threading.Lock() if earlier is None else earlier.turn
        """Held while a suspect of any queue runs."""
        self.suspect: Delivery | None = None
        """The message from its claim until its handler has ended."""
        self._has_thread = False
        self.expects_suspect = False
        """Whether to claim only one message, because the last one was a suspect, and so may the next be."""

    def find_suspect(self, claimed: list[Delivery]) -> Delivery | None:
        """Return the first of the claimed messages that may crash the process."""
        crashed = [each for each in claimed if each.message.previous_lease_expired]
        suspect = next(filter(_is_suspect, crashed), None)
        self.expects_suspect = suspect is not None
        return suspect

    def isolate(self, suspect: Delivery) -> None:
        """Let a suspect wait, without a thread, until the queue's other handlers have ended."""
        self.suspect = suspect
        self._has_thread = False

    def take_suspect(self) -> Delivery | None:
        """Return the suspect if a thread should call `handle_alone` now."""
        if self.suspect is None or self._has_thread:
            return None
        self._has_thread = self._consumer.is_alone(self.suspect) or self._consumer.is_stopped
        return self.suspect if self._has_thread else None

    def handle_alone(self, suspect: Delivery) -> None:
        """Handle the suspect. Give it back if the worker has stopped, or if the suspect of another queue runs."""
        try:
            if self._consumer.is_stopped or not self.turn.acquire(blocking=False):
                self._give_back(suspect)
                return
            try:
                self._handling.handle([suspect])
            finally:
                self.turn.release()
        finally:
            self.suspect = None

    def _give_back(self, suspect: Delivery) -> None:
        consumer = self._consumer
        if suspect.decide():
            delay = 0 if consumer.is_stopped or self._is_draining else CLAIM_INTERVAL
            consumer.give_back(consumer.queue, suspect, delay)
        consumer.held.discard(suspect)
        while self._is_draining and self.turn.locked() and not consumer.is_stopped:
            self._runtime.pause(POLL_INTERVAL)


def _is_suspect(delivery: Delivery) -> bool:
    """Whether a message with an expired lease is a suspect. One loss is no reason: a killed worker loses them all."""
    attempt = delivery.message.attempt
    limit = delivery.rules.max_attempts or math.inf
    may_run = attempt <= limit or not delivery.rules.atomic  # `recount_once` can lower the attempt
    suspicious = min(SUSPICIOUS_ATTEMPT, limit)
    if attempt < suspicious or not may_run:
        return False
    with suppress(Exception):  # the handler's thread tries again, and reports the error
        delivery.recount_once()
    return suspicious <= delivery.counted_attempt
