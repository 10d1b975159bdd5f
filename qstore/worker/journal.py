"""Records the attempts of one queue in the transactions of their acks and nacks, and counts them for the totals."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from qstore.activity.records import Attempt
from qstore.backends.database.transaction import Transaction
from qstore.repository import as_guest, followed_by
from qstore.worker.activity import Activity, is_unavailable
from qstore.worker.attempts import error_line, kind_of, traceback_of
from qstore.worker.delivery import Delivery
from qstore.worker.runtime import Runtime
from qstore.worker.sessions import HandlerTransaction
from qstore.worker.settings import Settings
from qstore.worker.store import STALE

CRASHED = "the worker ended or lost the lease, and reported no result"

MOST_KINDS = 1000
"""Kinds that get totals of their own. An application can have a field `kind` that differs in each message."""

RECORD = "record an attempt"


class NotRecorded(Exception):
    """An error of the activity store has ended the handler's transaction. Repeat it without the row."""


@dataclass(slots=True)
class Tally:
    """The attempts of one kind that are not yet in the totals."""

    succeeded: int = 0
    failed: int = 0
    total_duration: float = 0.0
    longest_duration: float = 0.0


class Journal:
    """One queue's part in the activity store. Several threads or tasks share it."""

    def __init__(self, settings: Settings, runtime: Runtime, activity: Activity) -> None:
        self._settings, self._runtime, self.activity = settings, runtime, activity
        self.queue: str = settings.queue.name
        self.repository = settings.queue.activity
        self._tallies: dict[str | None, Tally] = {}
        self._kinds: set[str | None] = {None}
        self._counting = threading.Lock()
        self._crashes: deque[tuple[int, int]] = deque(maxlen=1000)
        """Those that are recorded. A message that is given back comes again with the same attempt."""
        self._has_worked = False
        """Whether the last row in a handler's session was written without an error."""

    def is_paused(self) -> bool:
        """Whether no handler of the queue may start."""
        if time.monotonic() >= self.activity.outdated_at:
            self.activity.look_if_outdated(self.repository)
        return self.queue in self.activity.paused

    def acking(self, queue: Any, method: str, deliveries: Sequence[Delivery]) -> Callable[..., Any]:
        """Return a method of the queue that acks. With `history`, it also records the successes."""
        if not (self._settings.history and self.activity.exists):
            return getattr(queue, method)  # type: ignore[no-any-return]  # the queue is sync or async
        return partial(self._call_and_record, queue, method, [self._attempt(each, "succeeded") for each in deliveries])

    def failing(
        self, queue: Any, method: str, delivery: Delivery, reason: str, error: BaseException | None = None
    ) -> Callable[..., Any]:
        """Return the queue's `nack` or `dead_letter`, which also records the failure."""
        if not self.activity.exists:
            return getattr(queue, method)  # type: ignore[no-any-return]  # as above
        outcome = "failed" if method == "nack" else "dead-lettered"
        attempt = self._attempt(delivery, outcome, error_line(reason), traceback_of(error))
        return partial(self._call_and_record, queue, method, [attempt])

    def record_in_session(self, queue: Any, delivery: Delivery, transaction: HandlerTransaction) -> None:
        """Record a success in the handler's transaction. Raises NotRecorded if an error has ended this transaction."""
        if not self.activity.exists or delivery.is_unrecorded:
            return
        # A savepoint takes a round trip. So it is only for a store that may be broken, or a handler that must run once.
        is_careful = not self._has_worked or delivery.rules.max_attempts == 1
        write = partial(self._runtime.call, queue.activity.record, self._attempt(delivery, "succeeded"))
        error, can_commit = transaction.try_write(write, in_savepoint=is_careful)
        self._has_worked = error is None
        if error is None:
            return
        if getattr(error.__cause__ or error, "connection_invalidated", False):
            raise error  # as if the ack had lost the connection
        self.activity.failed(RECORD, error)
        if not can_commit:
            raise NotRecorded from error

    def record_crash(self, delivery: Delivery) -> None:
        """Record the previous attempt, whose lease has expired. Now, because this one can crash the process too."""
        if not self.activity.exists or (key := (delivery.id, delivery.message.attempt)) in self._crashes:
            return
        self._crashes.append(key)
        self.count(delivery, has_succeeded=False)
        try:
            self._runtime.call(self.repository.record, self._attempt(delivery, "failed", CRASHED))
        except Exception as error:  # noqa: BLE001  it is logged
            self.activity.failed(RECORD, error)

    def count(self, delivery: Delivery, *, has_succeeded: bool) -> None:
        """Count an attempt for the totals."""
        if not self.activity.exists:
            return
        kind, duration = kind_of(delivery.message), delivery.duration
        with self._counting:
            if (tally := self._tallies.get(kind)) is None:
                if len(self._kinds) <= MOST_KINDS:
                    self._kinds.add(kind)
                tally = self._tallies.setdefault(kind if kind in self._kinds else None, Tally())
            if has_succeeded:
                tally.succeeded += 1
            else:
                tally.failed += 1
            tally.total_duration += duration
            if duration > tally.longest_duration:  # `max` takes longer
                tally.longest_duration = duration

    @property
    def counted(self) -> int:
        """The attempts that are not yet in the totals."""
        with self._counting:
            return sum(each.succeeded + each.failed for each in self._tallies.values())

    def take_tallies(self) -> dict[str | None, Tally]:
        """Return what was counted for each kind, and begin again."""
        with self._counting:
            taken, self._tallies = self._tallies, {}
        return taken

    def _attempt(self, delivery: Delivery, outcome: Any, error: str | None = None, trace: str | None = None) -> Attempt:
        """A delivery whose handler has not started stands for the previous one, whose worker is not known."""
        message, is_own = delivery.message, delivery.started is not None
        return Attempt(
            queue=self.queue,
            message_id=delivery.id,
            group_id=getattr(message, "group_id", None),
            kind=kind_of(message),
            attempt=message.attempt if is_own else max(1, message.attempt - 1),
            outcome=outcome,
            worker_id=self._settings.worker_id if is_own else None,
            duration=delivery.duration,
            error=error,
            traceback=trace,
        )

    def _call_and_record(self, queue: Any, method: str, attempts: list[Attempt], *args: Any, **kwargs: Any) -> Any:
        """Call a method of the queue, and add rows in its transaction. If that fails, call it without them."""
        is_to_blame = False

        def record(tx: Transaction) -> None:
            nonlocal is_to_blame
            try:
                as_guest(self.repository, tx).record_many(attempts)
            except Exception:
                is_to_blame = not tx.is_lost
                raise

        try:
            return self._runtime.call(getattr(followed_by(queue, record), method), *args, **kwargs)
        except STALE:
            raise
        except Exception as error:
            if not is_to_blame and is_unavailable(error):
                raise  # the caller repeats it
            failure = error  # perhaps of the commit: the disk can be too full for a traceback
        result = self._runtime.call(getattr(queue, method), *args, **kwargs)
        self.activity.failed(RECORD, failure)
        return result
