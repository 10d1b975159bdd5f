"""Runs the handler for one message, and acks the message."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from qstore.backends.database.errors import in_one_line
from qstore.errors import QstoreError
from qstore.repository import engine_behind
from qstore.worker.delivery import Delivery, State
from qstore.worker.journal import Journal, NotRecorded
from qstore.worker.leases import Leases
from qstore.worker.outcomes import Reject, is_conflict
from qstore.worker.reports import Reporter, log
from qstore.worker.retries import Retries
from qstore.worker.runtime import Runtime
from qstore.worker.sessions import HandlerTransaction, LeaseLost
from qstore.worker.settings import Settings
from qstore.worker.store import STALE, TRANSIENT, Store
from qstore.worker.write_turns import WriteTurns

PAUSES = (0.01, 0.05, 0.25)
"""Seconds until a handler runs again after a conflict with another transaction. After that, the attempt has failed."""

UNFINISHED = (
    "The worker ended or lost the lease during the last delivery, and reported no result. Perhaps the message crashes"
    " the process of its worker"
)

BLOCKED_BY_ITSELF = (
    "the handler waited for SQLite's write lock, which the handler's own session holds. Use this session for all"
    " changes: repository.within(session)"
)

ACKED_BY_ITSELF = (
    "the handler has acked or moved its message in its own session. Remove this call: the worker acks the message. To"
    " try it again or to make it a dead letter, raise Retry or Reject"
)

LOST = "another worker has it, its handler has returned it, or the store was not available for too long"


class Handling:
    """Handles messages. Several threads or tasks share it."""

    def __init__(
        self,
        settings: Settings,
        runtime: Runtime,
        store: Store,
        turns: WriteTurns,
        report: Reporter,
        journal: Journal,
        on_error: Callable[[Exception], None],
    ) -> None:
        self._on_error = on_error
        self._settings, self._runtime, self._store, self._report = settings, runtime, store, report
        self.turns, self.journal = turns, journal
        self._retries = Retries(store, report, journal)
        self.leases = Leases(settings, store, self.turns, self._retries, report)
        self._acks: deque[Delivery] = deque()
        self._acking = runtime.new_lock()
        self.usual_duration = 1.0
        """How long handlers have taken recently. It rises at once, and falls slowly."""

    def handle(self, deliveries: list[Delivery]) -> None:
        """Run the handler for some messages. Ack each message, try it again later, or make it a dead letter."""
        began = time.monotonic()
        for delivery in deliveries:
            try:
                self._runtime.isolate(self._handle, delivery)
            except Exception as error:  # noqa: BLE001  the other messages must be handled all the same
                self._store.held.discard(delivery)  # its lease expires
                self._on_error(error)
            finally:
                self._store.abandoned.discard(delivery)
        if count := sum(delivery.started is not None for delivery in deliveries):
            mean = (time.monotonic() - began) / count
            self.usual_duration = mean + max(0, self.usual_duration - mean) * 0.8**count
        self.send_acks(self._store.queue)

    def send_acks(self, queue: Any) -> None:
        """Ack the messages whose handlers have succeeded, also those of other threads."""
        while self._acks:
            with self._acking:
                batch = [self._acks.popleft() for _ in range(len(self._acks))]
                if batch:
                    self._ack(queue, batch)

    def _handle(self, delivery: Delivery) -> None:
        rules, message = delivery.rules, delivery.message
        if self.journal.is_paused():
            if delivery.decide():
                self._store.give_back(self._store.queue, delivery.message)
        elif message.previous_lease_expired and message.attempt > (rules.max_attempts or message.attempt):
            if delivery.decide():
                self._retries.fail(self._store.queue, delivery, Reject(UNFINISHED))
        elif self._start(delivery):
            self._report("started", delivery)
            for pause in (*(() if rules.max_attempts == 1 else PAUSES), None):
                if self._attempt(delivery, may_repeat=pause is not None):
                    break
                if delivery.duration > self._settings.visibility / 3:  # the renewal can have caused the conflict
                    self._hold_for_repeat(delivery)
                self._runtime.pause(pause or 0)
                if delivery.is_abandoned:
                    break
        if delivery.state is not State.SUCCEEDED:
            self._store.held.discard(delivery)

    def _start(self, delivery: Delivery) -> bool:
        if delivery.message.previous_lease_expired:
            self.journal.record_crash(delivery)
        return delivery.start()

    def _hold_for_repeat(self, delivery: Delivery) -> None:
        if self._settings.session is not None and engine_behind(self._store.queue).name == "postgresql":
            self.leases.hold_until_timeout(delivery)

    def _attempt(self, delivery: Delivery, *, may_repeat: bool) -> bool:
        """Run the handler, and tell the store the result. Returns False after a conflict: then run it again."""
        is_repeated = False
        try:
            self._surround(delivery)
        except BaseException as error:  # noqa: BLE001  a SystemExit of the handler must not end the thread
            if delivery.state is State.SUCCEEDED:
                text = "%s was handled, but a listener or `around` has failed after the commit"
                log(logging.ERROR, text, delivery, error=error)
            elif isinstance(error, NotRecorded) and delivery.repeat():
                delivery.is_unrecorded = is_repeated = True
            elif may_repeat and is_conflict(error) and time.monotonic() < delivery.ends_at and delivery.repeat():
                log(logging.INFO, "%s: running the handler again: %s", delivery, in_one_line(error))
                return False
            else:
                self._fail(delivery, error)
                return True
        if is_repeated:  # not in `except`: during an exception, the handler's `session.close()` drops its changes
            return self._attempt(delivery, may_repeat=may_repeat)
        self._succeed(delivery)
        return True

    def _fail(self, delivery: Delivery, error: BaseException) -> None:
        if not delivery.decide():
            return
        if not isinstance(error, LeaseLost):
            self._retries.fail(self._store.queue, delivery, error)
        elif self.leases.is_still_held(delivery):  # the rollback has undone what made the ack fail
            self._retries.fail(self._store.queue, delivery, QstoreError(ACKED_BY_ITSELF))
        else:
            self._report("lost", delivery, reason=LOST)

    def _succeed(self, delivery: Delivery) -> None:
        if delivery.state is State.SUCCEEDED:  # the ack was committed together with the changes of the handler
            self._store.held.discard(delivery)
            self.journal.count(delivery, has_succeeded=True)
            self._report("succeeded", delivery)
        elif delivery.decide():
            delivery.succeed()
            # `on_event` is called in the thread of the handler. After a last attempt, a crash makes a dead letter.
            if self._settings.on_event is not None or delivery.is_last_attempt:
                self._ack(self._store.queue, [delivery])
            else:
                self._acks.append(delivery)

    def _ack(self, queue: Any, deliveries: list[Delivery]) -> None:
        store, acking, lost = self._store, partial(self.journal.acking, queue), []
        try:
            store.call(acking("ack_many", deliveries), [delivery.message for delivery in deliveries], strict=True)
        except (*STALE, *TRANSIENT):
            lost = [each for each in deliveries if not store.settle(acking("ack", [each]), each, strict=True)]
        finally:
            store.held.difference_update(deliveries)
        for delivery in deliveries:
            if delivery in lost:
                self._report("lost", delivery, reason=LOST)
            else:
                self.journal.count(delivery, has_succeeded=True)
                self._report("succeeded", delivery)

    def _surround(self, delivery: Delivery) -> None:
        """Run the handler and the commit in the context manager of `around`. It cannot suppress their exception."""
        if self._settings.around is None:
            self._run_handler(delivery)
            return
        leave = self._runtime.enter(self._settings.around(delivery.message))
        try:
            self._run_handler(delivery)
        except BaseException as error:
            self._runtime.finish(leave(type(error), error, error.__traceback__))
            raise
        self._runtime.finish(leave(None, None, None))

    def _run_handler(self, delivery: Delivery) -> None:
        factory = self._settings.session
        if factory is None:
            self._runtime.run_handler(self._settings.handler, delivery.message)
            return
        session = factory()
        try:
            self._run_in_session(delivery, session)
        finally:
            if hasattr(factory, "remove"):  # a scoped session
                self._runtime.finish(factory.remove())

    def _run_in_session(self, delivery: Delivery, session: Any) -> None:
        queue = self._settings.queue.within(session)
        before_snapshot = partial(self.leases.hold_until_timeout, delivery)
        transaction = HandlerTransaction(session, engine_behind(queue), delivery, self.turns, before_snapshot)
        cancel = delivery.interrupt
        delivery.interrupt = cancel or transaction.abort  # Python cannot stop a thread
        try:
            transaction.begin()
            try:
                self._runtime.run_handler(self._settings.handler, session, delivery.message)
            except BaseException as error:
                if transaction.holds_write_lock and is_conflict(error):
                    raise QstoreError(BLOCKED_BY_ITSELF) from error
                raise
            transaction.flush()  # it can wait for locks, so `timeout` and `grace` still apply
            if not delivery.decide():
                raise LeaseLost
            try:
                self._store.call_with_lease(queue.ack, delivery, strict=True)
            except STALE as error:
                raise LeaseLost from error
            if self._settings.history:
                self.journal.record_in_session(queue, delivery, transaction)
            transaction.commit()
        finally:
            delivery.interrupt = cancel
            transaction.close()
