"""Runs the handler for one message, and tells the store what happens to the message."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from typing import Any

from sqlalchemy import Connection, event

from qstore.backends.database.errors import ERRORS, in_one_line
from qstore.backends.postgresql.engine import uses_autocommit
from qstore.backends.sqlite.host_transaction import is_in_transaction
from qstore.errors import BackendUnsupported, InvalidInput, QstoreError, StaleLease, StaleReceipt, StoreBusy, StoreFull
from qstore.validation import seconds
from qstore.worker.delivery import Delivery
from qstore.worker.outcome import Reject, Retry, describe, exponential, is_conflict
from qstore.worker.reports import Name, logger, report
from qstore.worker.runtime import Runtime
from qstore.worker.settings import Settings

STALE = (StaleLease, StaleReceipt)
"""The errors if the worker no longer has a message."""

TRANSIENT = (StoreBusy, StoreFull, BackendUnsupported, OSError, *ERRORS)
"""Errors after which a call may succeed later: a lock timeout, a full disk, a server that restarts or is a replica."""

SHORTEST_PAUSE, LONGEST_PAUSE = 0.01, 1.0
"""Seconds until a handler runs again after a conflict with another transaction. Each pause is twice as long."""

UNFINISHED = (
    "The worker ended or lost the lease during the last delivery, and reported no result. Perhaps the message crashes"
    " the process of its worker"
)

BLOCKED_BY_ITSELF = (
    "the handler waited for SQLite's write lock, which the handler's own session holds. Use this session for all"
    " changes: repository.within(session)"
)

ROLLED_BACK = (
    "SQLite has rolled back the transaction of the handler's session, for example because the disk was full. The"
    " handler must not ignore this error"
)

ACKED_BY_ITSELF = (
    "the handler has acked or moved its message in its own session. Remove this call: the worker acks the message. To"
    " try it again or to make it a dead letter, raise Retry or Reject"
)

NO_TRANSACTIONS = (
    "expected sessions with transactions, found AUTOCOMMIT, which commits the changes of a handler also if it fails"
)

LOST = "another worker has it, or the store was not available for too long"


class _LeaseLost(Exception):
    """The worker no longer has the message, so the changes of the handler are not committed."""


class Handling:
    """Handles messages. Several threads or tasks share it."""

    def __init__(self, settings: Settings, runtime: Runtime) -> None:
        self._settings, self._runtime = settings, runtime
        self._acks: deque[Delivery] = deque()
        self._acking = runtime.new_lock()
        self.held: set[Delivery] = set()
        """The messages that the worker has claimed, until the store knows what happens to them."""
        self.abandoned: set[Delivery] = set()
        """Messages that were taken from their handlers, while these are still running."""
        self.finished = count()
        """Counts the messages that were acked, or became dead letters."""
        self.ends_at = math.inf
        """When the grace period ends, after the worker was stopped."""
        self.usual_duration = 1.0
        """How long handlers have taken recently. One slow handler counts more than many quick ones."""
        self._unavailable: Exception | None = None
        """The error if the store was not available after the grace period. Then the leases expire."""

    def call(self, method: Callable[..., Any], *args: object) -> Any:
        """Call a method of the queue. After the grace period, wait only once for a store that is not available."""
        if self._unavailable is not None:
            raise self._unavailable
        try:
            return self._runtime.call(method, *args)
        except TRANSIENT as error:
            if time.monotonic() >= self.ends_at:
                self._unavailable = error
            raise

    def handle(self, deliveries: Iterable[Delivery]) -> None:
        """Run the handler for some messages. Ack each message, try it again later, or make it a dead letter."""
        for delivery in deliveries:
            try:
                self._handle(delivery)
            finally:
                self.abandoned.discard(delivery)
                if not delivery.awaits_ack:
                    self.held.discard(delivery)
        self.send_acks()

    def _handle(self, delivery: Delivery) -> None:
        message, limit = delivery.message, self._settings.max_attempts
        if limit is not None and message.previous_lease_expired and message.attempt > limit:
            if delivery.decide():
                self.fail(delivery, Reject(UNFINISHED))
        elif delivery.start(self._settings.timeout):
            self.report("started", delivery)
            pause = SHORTEST_PAUSE
            while not self._is_handled(delivery):
                delivery.repeat()
                if delivery.duration > delivery.visibility / 3:
                    self._lengthen_lease(delivery)
                self._runtime.pause(pause)
                if delivery.is_abandoned:
                    break
                pause = min(2 * pause, LONGEST_PAUSE)
            duration = delivery.duration
            self.usual_duration = max(duration, 0.9 * self.usual_duration + 0.1 * duration)

    def _lengthen_lease(self, delivery: Delivery) -> None:
        """Renew a lease for so long that no other renewal is necessary while the handler runs.

        On PostgreSQL with snapshot isolation, a renewal during the handler's transaction makes the ack fail.
        """
        with delivery.lock:
            delivery.visibility = 4 * delivery.duration
            self._renew(delivery)

    def _renew(self, delivery: Delivery) -> bool:
        """Renew a lease. Returns False if the worker has lost the message, or if the store is not available."""
        try:
            renewed = self.call(self._settings.queue.extend, delivery.message, delivery.visibility)
        except (*STALE, *TRANSIENT):
            return False
        delivery.renewed(renewed or delivery.message)
        return True

    def fail(self, delivery: Delivery, error: BaseException) -> None:
        """Try a message again later, or make it a dead letter."""
        attempt, limit = delivery.message.attempt, self._settings.max_attempts
        reason, queue = describe(error), self._settings.queue
        if isinstance(error, Reject) or (limit is not None and attempt >= limit):
            if self.settle(delivery, queue.dead_letter, reason):
                next(self.finished)
                self.report("dead-lettered", delivery, error=error, reason=reason)
                return
        else:
            delay = error.delay if isinstance(error, Retry) else None
            if delay is None:
                delay = self._retry_delay(attempt)
            if self.settle(delivery, queue.nack, delay):
                self.report("failed", delivery, error=error, reason=reason, retry_delay=delay)
                return
        self.report("lost", delivery, error=error, reason=reason)

    def _retry_delay(self, attempt: int) -> float:
        try:
            return seconds("retry_delay", self._settings.retry_delay(attempt))
        except (Exception, SystemExit):  # noqa: BLE001  it is logged
            logger.exception("retry_delay failed for attempt %d. Using the default delay", attempt)
            return exponential(attempt)

    def settle(self, delivery: Delivery, method: Callable[..., object], *args: object) -> bool:
        """Call a method of the queue with the newest lease. Returns False if the worker has lost the message.

        While the store is not available, repeat the call until the lease expires or the grace period ends.
        """
        ends = time.monotonic() + delivery.visibility
        while True:
            try:
                self.call(method, delivery.message, *args)
                return True
            except STALE:
                return False
            except TRANSIENT as error:
                if time.monotonic() >= min(ends, self.ends_at):
                    logger.warning("%s: the store is not available: %s", delivery, in_one_line(error))
                    return False
                self._runtime.pause(0.1)

    def report(self, name: Name, delivery: Delivery, **about: Any) -> None:
        """Log what happened, and call `on_event`."""
        report(name, delivery, self._settings.worker_id, self._settings.on_event, **about)

    def send_acks(self) -> None:
        """Ack the messages whose handlers have succeeded, also those of other threads."""
        while self._acks:
            with self._acking:
                batch = [self._acks.popleft() for _ in range(len(self._acks))]
                if batch:
                    self._ack(batch)

    def _ack(self, deliveries: list[Delivery]) -> None:
        queue, lost = self._settings.queue, []
        try:
            self.call(queue.ack_many, [delivery.message for delivery in deliveries])
        except (*STALE, *TRANSIENT):
            lost = [delivery for delivery in deliveries if not self.settle(delivery, queue.ack)]
        for delivery in deliveries:
            self.held.discard(delivery)
            if delivery in lost:
                self.report("lost", delivery, reason=LOST)
            else:
                next(self.finished)
                self.report("succeeded", delivery)

    def _is_handled(self, delivery: Delivery) -> bool:
        """Run the handler, and tell the store the result. Returns False after a conflict: then run it again."""
        try:
            if self._settings.session is None:
                self._run_handler(delivery, delivery.message)
            else:
                self._handle_in_session(delivery)
        except _LeaseLost:
            if not delivery.is_abandoned:
                # If the worker still has the message after the rollback, no other worker has taken it.
                if self._renew(delivery):
                    self.fail(delivery, QstoreError(ACKED_BY_ITSELF))
                else:
                    self.report("lost", delivery, reason=LOST)
        except BaseException as error:  # noqa: BLE001  a SystemExit of the handler must not end the thread
            if is_conflict(error) and time.monotonic() < delivery.ends_at and not delivery.is_abandoned:
                logger.info("%s: running the handler again: %s", delivery, in_one_line(error))
                return False
            if delivery.decide():
                self.fail(delivery, error)
        else:
            self._succeed(delivery)
        return True

    def _succeed(self, delivery: Delivery) -> None:
        if self._settings.session is not None:  # the ack was committed together with the changes of the handler
            next(self.finished)
            self.report("succeeded", delivery)
        elif delivery.decide():
            if self._settings.on_event is None:
                delivery.awaits_ack = True
                self._acks.append(delivery)
            else:  # each message has its own event, in the thread of its handler
                self._ack([delivery])

    def _run_handler(self, delivery: Delivery, *args: Any) -> None:
        try:
            self._runtime.run_handler(delivery, self._settings.handler, *args)
        except BaseException as error:
            if delivery.holds_write_lock and is_conflict(error):
                raise QstoreError(BLOCKED_BY_ITSELF) from error
            raise

    def _handle_in_session(self, delivery: Delivery) -> None:
        with self._runtime.open_session(self._settings.session) as session:
            sync_session = getattr(session, "sync_session", session)
            event.listen(sync_session, "after_begin", partial(_before_lock, delivery), insert=True)
            event.listen(sync_session, "after_begin", partial(_after_lock, delivery))
            try:
                self._run_handler(delivery, session, delivery.message)
                # The flush can wait for row locks. As part of the handler, it is subject to `timeout` and `grace`.
                self._runtime.run_handler(delivery, session.flush)
            finally:
                connection = delivery.take_connection()
            is_locked = delivery.holds_write_lock and session.in_transaction()
            if is_locked and connection is not None and not is_in_transaction(connection):
                raise QstoreError(ROLLED_BACK)
            if not delivery.decide():
                raise _LeaseLost
            queue = self._settings.queue.within(session)
            try:
                # `ack` ignores a message that is gone, because another worker has handled it. `extend` refuses it.
                renewed = self._runtime.call(queue.extend, delivery.message, delivery.visibility)
                self._runtime.call(queue.ack, renewed or delivery.message)
            except STALE as error:
                raise _LeaseLost from error


def _before_lock(delivery: Delivery, _session: object, _transaction: object, connection: Connection) -> None:
    """Stop the renewal on SQLite: it would wait for the session, which holds the write lock from now on."""
    delivery.connection = connection
    if connection.dialect.name == "sqlite":
        delivery.stop_renewal()
    elif uses_autocommit(connection):
        raise InvalidInput("session", NO_TRANSACTIONS)


def _after_lock(delivery: Delivery, _session: object, _transaction: object, connection: Connection) -> None:
    delivery.holds_write_lock = connection.dialect.name == "sqlite"
    if delivery.is_abandoned:  # while it waited for the lock. It must not block other writers if it hangs
        delivery.release_write_lock()
        raise _LeaseLost
