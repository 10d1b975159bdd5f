"""Runs a poison message alone: one whose leases keep expiring, probably because it crashes the process.

So its next crash does not turn other messages into dead letters.
"""

import math
import threading
from contextlib import suppress

from qstore.worker.delivery import Delivery
from qstore.worker.dispatching.draining import CLAIM_INTERVAL, POLL_INTERVAL
from qstore.worker.policy import Commits
from qstore.worker.processor import MessageProcessor
from qstore.worker.runtime import Runtime
from qstore.worker.store.consumer import Consumer

POISON_ATTEMPT = 3
"""The attempt at which a message is handled alone if its lease has expired, or the last attempt if that is earlier."""


class Isolation:
    """The poison message of one queue. No handler or claim of the queue runs beside it, and no other poison message."""

    def __init__(
        self,
        runtime: Runtime,
        consumer: Consumer,
        processor: MessageProcessor,
        of_other_queue: Isolation | None,
        *,
        is_draining: bool,
    ) -> None:
        self._runtime = runtime
        self._consumer = consumer
        self._processor = processor
        self._is_draining = is_draining
        self.poison_lock: threading.Lock = threading.Lock() if of_other_queue is None else of_other_queue.poison_lock
        """Held while a poison message of any queue runs. All queues of a worker share it."""
        self.poison: Delivery | None = None
        """The poison message, from its claim until its handler has ended."""
        self._has_thread = False
        """Whether a thread has taken `poison`."""
        self.expects_poison = False
        """Whether to claim only one message, because the last claim had a poison message, and so may the next."""

    def find_poison(self, claimed: list[Delivery]) -> Delivery | None:
        """Return the first poison message among the claimed messages."""
        for delivery in claimed:
            if delivery.message.previous_lease_expired and _is_poison(delivery):
                self.expects_poison = True
                return delivery
        self.expects_poison = False
        return None

    def isolate(self, poison: Delivery) -> None:
        """Let a poison message wait, without a thread, until the queue's other handlers have ended."""
        self.poison = poison
        self._has_thread = False

    def take_poison(self) -> Delivery | None:
        """Return the poison message if the calling thread should pass it to `handle_alone` now."""
        if self.poison is None or self._has_thread:
            return None
        is_ready = self._consumer.is_alone(self.poison) or self._consumer.is_stopped
        if not is_ready:
            return None
        self._has_thread = True
        return self.poison

    def handle_alone(self, poison: Delivery) -> None:
        """Handle the poison message. Give it back if the worker has stopped, or if that of another queue runs."""
        try:
            if self._consumer.is_stopped:
                self._give_back(poison)
            elif self.poison_lock.acquire(blocking=False):
                try:
                    self._processor.handle([poison])
                finally:
                    self.poison_lock.release()
            else:
                self._give_back(poison)
        finally:
            self.poison = None

    def _give_back(self, poison: Delivery) -> None:
        """Return the poison message to its queue. A drain then waits until the other poison message has ended."""
        consumer = self._consumer
        if poison.decide():
            delay = 0 if consumer.is_stopped or self._is_draining else CLAIM_INTERVAL
            consumer.give_back(consumer.queue, poison, delay)
        consumer.note_released(poison)
        if self._is_draining:
            while self.poison_lock.locked() and not consumer.is_stopped:
                self._runtime.pause(POLL_INTERVAL)


def _is_poison(delivery: Delivery) -> bool:
    """Whether a message whose lease has expired counts as poison.

    One expired lease is no reason, because a killed worker loses all its leases.
    """
    attempt = delivery.message.attempt
    max_attempts = delivery.policy.max_attempts or math.inf
    threshold = min(POISON_ATTEMPT, max_attempts)
    # A task with steps is not atomic. `recount_once` can lower its attempt, so that it runs after all.
    may_run = attempt <= max_attempts or delivery.policy.commits is Commits.PLAIN
    if attempt < threshold or not may_run:
        return False
    with suppress(Exception):  # the handler's thread tries again, and reports the error
        delivery.recount_once()
    return delivery.counted_attempt >= threshold
