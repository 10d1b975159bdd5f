"""What happens to a message whose attempt has failed: another attempt, or a dead letter."""

from __future__ import annotations

import logging
from typing import Any

from qstore.validation import seconds
from qstore.worker.delivery import Delivery
from qstore.worker.journal import Journal
from qstore.worker.outcomes import Reject, decision, describe, exponential, is_retried
from qstore.worker.reports import Name, Reporter, log
from qstore.worker.store import Store


class Retries:
    """Tells the store about failures."""

    def __init__(self, store: Store, report: Reporter, journal: Journal) -> None:
        self._store, self._report, self._journal = store, report, journal

    def fail(self, queue: Any, delivery: Delivery, error: BaseException) -> None:
        """Try a message again later, or make it a dead letter."""
        wish, reason = decision(error), describe(error)
        is_postponed = not (wish is None or isinstance(wish, Reject) or wish.count)
        is_final = delivery.is_last_attempt or not is_retried(error, delivery.rules.retry_on)
        name: Name
        if isinstance(wish, Reject) or (is_final and not is_postponed):
            name, delay = "dead-lettered", None
            call = self._journal.failing(queue, "dead_letter", delivery, reason, error)
            is_settled = self._store.settle(call, delivery, reason)
        else:
            name = "postponed" if is_postponed else "failed"
            delay = self._delay(delivery) if wish is None or wish.delay is None else wish.delay
            call = queue.give_back if is_postponed else self._journal.failing(queue, "nack", delivery, reason, error)
            is_settled = self._store.settle(call, delivery, delay)
        if is_settled:
            if not is_postponed:
                self._journal.count(delivery, has_succeeded=False)
            self._report(name, delivery, error=error, reason=reason, retry_delay=delay)
        else:
            self._report("lost", delivery, error=error, reason=reason)

    def cut_off(self, queue: Any, delivery: Delivery) -> None:
        """Return a message at the end of the grace period. It never becomes a dead letter because of this."""
        reason = "its handler did not end within the grace period"
        if self._store.settle(self._journal.failing(queue, "nack", delivery, reason), delivery, 0):
            self._journal.count(delivery, has_succeeded=False)
            log(logging.WARNING, "%s was returned to the queue: %s", delivery, reason)

    def _delay(self, delivery: Delivery) -> float:
        attempt = delivery.message.attempt
        try:
            return seconds("retry_delay", delivery.rules.retry_delay(attempt))
        except (Exception, SystemExit) as error:  # noqa: BLE001  it is logged
            log(logging.ERROR, "retry_delay failed for attempt %d. Using the default delay", attempt, error=error)
            return exponential(attempt)
