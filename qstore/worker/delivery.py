"""A message that a worker holds: its contents, its options and its state. `docs/contributing.md` draws the states."""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import Context
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from typing import Any, TypedDict

from qstore.errors import InvalidType, UndecodablePayload
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository, ReceivedMessage
from qstore.repository import Join
from qstore.transport import AsyncTransportRepository, Lease, TransportRepository
from qstore.validation import Seconds, check_int, seconds
from qstore.worker.outcomes import storable

AnyRepository = (
    TransportRepository[Any] | AsyncTransportRepository[Any] | LocalQueueRepository | AsyncLocalQueueRepository
)

Received = Lease[Any] | ReceivedMessage
"""A message as its queue returns it, and as the application gets it."""

LONGEST_KIND = 256
"""The most characters of a message's `kind` that are recorded."""

_FIRST_FIELD = re.compile(rb'\{"kind": ?"([ !#-\[\]-~]{1,256})"[,}]').match


class Message:
    """A claimed message. `id`: in the transport, the seq. `group`: None in the localqueue."""

    def __init__(self, received: Received) -> None:
        self.received = received
        """The message as its queue has returned it. A renewal replaces a `Lease` with the new one."""
        self.attempt, self.previous_lease_expired = received.attempt, received.previous_lease_expired
        if isinstance(received, Lease):
            self.id, self.group, self.kind = received.seq, received.group_id, _kind_in(received._raw)
        else:
            self.id, self.group = received.id, None
            self.kind = _kind_in(received._data) if received._type == b"json" else None

    id: int
    group: str | None
    kind: str | None
    """The field `kind` of its JSON, as the activity store keeps it."""
    parsed: object = None
    """The result of `Handler.rules_for` parsing the payload: for a task, its `StoredCall`."""
    is_gone = False
    """Whether the worker has found that other code has acked or deleted the message. A cancellation does not count."""

    @cached_property
    def payload(self) -> Any:
        """The decoded payload or event. None if it cannot be decoded."""
        try:
            return self.received.event if isinstance(self.received, Lease) else self.received.payload
        except UndecodablePayload:
            return None

    @property
    def enqueued_at(self) -> float | None:
        """The epoch seconds at which the message was sent. None in the transport, which does not store them."""
        stored = None if isinstance(self.received, Lease) else self.received._enqueued_at
        return stored / 1000 if isinstance(stored, int) and 0 <= stored < 2**47 else None

    def __str__(self) -> str:
        return f"message {self.id}" if self.group is None else f"message {self.id} of group {self.group!r}"


def _kind_in(data: object) -> str | None:
    """Return the field `kind` of a JSON payload. This runs for each message, so it avoids parsing where it can."""
    if not isinstance(data, bytes):
        return None
    if found := _FIRST_FIELD(data):
        return found[1].decode()
    if b'"kind"' not in data:
        return None
    try:
        fields = json.loads(data)
    except (ValueError, RecursionError):
        return None
    kind = fields.get("kind") if isinstance(fields, dict) else None
    return storable(kind[:LONGEST_KIND]) if kind and isinstance(kind, str) else None


Errors = type[BaseException] | tuple[type[BaseException], ...]


class MessageOptions(TypedDict, total=False):
    """The dict that a worker's `options_for` returns. Each key is optional, and applies to one message.

    Attributes:
        max_attempts: Replaces the worker's `max_attempts`.
        retry_delay: Replaces the worker's `retry_delay`.
        retry_on: The exception class, or a tuple of classes, after which the message is retried. Other exceptions make
            a dead letter at once, except `Retry`, `TimeoutError`, conflicts between transactions, and a database that
            is busy, full or not reachable. By default, all exceptions.
        timeout: Replaces the worker's `timeout`.
        atomic: Replaces the worker's `atomic`.
    """

    max_attempts: int | None
    retry_delay: Seconds | Callable[[int], Seconds]
    retry_on: Errors
    timeout: Seconds
    atomic: bool


@dataclass(slots=True)
class Rules:
    """The settings that can differ from message to message."""

    max_attempts: int | None
    retry_delay: Callable[[int], Seconds]
    timeout: float
    retry_on: Errors = BaseException
    atomic: bool = True

    def replaced(self, options: MessageOptions) -> Rules:
        """Check the options of a message, and return these rules with the options applied."""
        checked = check_options(options)
        return replace(self, **checked) if checked else self

    def is_last(self, attempt: int) -> bool:
        """Whether the message becomes a dead letter if this attempt fails."""
        return self.max_attempts is not None and attempt >= self.max_attempts


def check_options(options: MessageOptions) -> dict[str, Any]:
    """Check a result of `options_for`, and return its values as `Rules` has them."""
    if not isinstance(options, (dict, Mapping)):
        raise InvalidType.of("options_for", options, "a dict as its result")
    for name in options:
        if name not in CHECKS:
            raise InvalidType(str(name), f"a message has no such option. Expected {', '.join(CHECKS)}")
    return {name: CHECKS[name](value) for name, value in options.items()}


def check_max_attempts(value: Any) -> int | None:
    """Check a number of attempts. None stands for no limit."""
    return None if value is None else check_int("max_attempts", value, at_least=1)


def check_retry_delay(value: Any) -> Any:
    """Check the option `retry_delay`, and return it as a function of the attempt."""
    if callable(value):
        return value
    try:
        fixed = seconds("retry_delay", value)
    except InvalidType:
        expected = "seconds, a timedelta, or a function that takes the attempt and returns seconds"
        raise InvalidType.of("retry_delay", value, expected) from None
    return lambda _attempt: fixed


def check_retry_on(value: Any) -> Any:
    """Check that the option `retry_on` is an exception class, or a tuple of them."""
    for each in value if isinstance(value, tuple) else (value,):
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise InvalidType.of("retry_on", each, "a class of exceptions, or a tuple of them")
    return value


def check_timeout(value: Any) -> float:
    """Return a timeout in seconds."""
    return seconds("timeout", value, above_zero=True)


def check_atomic(value: Any) -> bool:
    """Check that the option `atomic` is a bool."""
    if not isinstance(value, bool):
        raise InvalidType.of("atomic", value, "bool")
    return value


CHECKS: dict[str, Callable[[Any], object]] = {
    "max_attempts": check_max_attempts,
    "retry_delay": check_retry_delay,
    "retry_on": check_retry_on,
    "timeout": check_timeout,
    "atomic": check_atomic,
}


Write = Callable[[Join], None]


class State(Enum):
    """The state of a delivery. The lease is renewed only in the first two states."""

    WAITING = auto()
    """The message was claimed, and waits for a thread."""
    RUNNING = auto()
    DECIDED = auto()
    """The handler has ended, and its thread tells the store what happens to the message."""
    FINISHED = auto()
    """The handler has succeeded, and has left nothing to commit. The ack waits to be sent together with others."""
    SUCCEEDED = auto()
    """The ack was committed."""
    LOST = auto()
    """The handler has finished, but the ack has failed."""
    ABANDONED = auto()
    """The worker has taken the message from its thread. The handler may still run, but its result does not count."""


class Delivery:
    """A claimed message on its way through a worker, from the claim to the ack or nack.

    The handler's thread and the renewal thread share this object. Only its methods change `state`.
    """

    def __init__(
        self,
        message: Message,
        rules: Rules,
        lock: AbstractContextManager[object],
        visibility: float,
        queue: str | None,
    ) -> None:
        self.rules = rules
        self.counted_attempt = message.attempt
        """The attempt as `max_attempts` and `retry_delay` count it."""
        self.is_last_attempt = rules.is_last(message.attempt)
        self._queue = queue
        """The name of the queue, if the worker has several."""
        self.message = message
        self.lock = lock
        """Held during a renewal, and while the state changes."""
        self._renewal_interval = visibility / 3
        self.renew_at = time.monotonic() + self._renewal_interval
        self.state = State.WAITING
        self.started: float | None = None
        """When the handler was started."""
        self.decided_at = math.inf
        """When the handler ended. From then on, the worker only has to write the outcome to the store."""
        self.ends_at = math.inf
        """When the worker takes the message from its thread: the end of its timeout, or of its wait as a prefetch."""
        self.interrupt: Callable[[], object] | None = None
        """Cancels an async handler, or frees the write lock of a sync handler, whose thread cannot be stopped."""
        self.is_unrecorded = False
        """Whether the handler runs again because its success could not be recorded."""
        self.is_unreported = False
        """Whether the ack has joined a batch, and the outcome is still to be logged and passed to `on_event`."""
        self.had_conflict = False
        """Whether the handler runs again because of a conflict with another transaction."""
        self.has_committed = False
        """Whether a handler with `atomic=False` has committed a write."""
        self._ended: float | None = None

    context: Context | None = None
    """The context variables that middleware has set for the task, for `on_failure`."""
    is_cancelled = False
    has_store_failed = False
    """Whether a statement of the worker has failed in the handler's session. Then `retry_on` does not apply."""
    is_stopping = False
    """Whether the worker shuts down."""
    progress: tuple[str, bytes] | None = None
    """The latest progress that the task has reported, as a key and a value for the localkv."""
    earlier_runs = 0.0
    """Seconds for which the handler has run in earlier deliveries of this attempt."""
    lock_wait = lock_held = 0.0
    """Seconds for which the handler's atomic session has waited for SQLite's write lock, and has held it."""
    start_shift = 0.0
    """Seconds that the attempt has spent in sleeps and waits. The history must not count them as time in the queue."""
    save_run_time: Callable[[float], Write] | None = None
    """Takes a run time, and returns the write that stores it as the next `earlier_runs`. None without steps."""
    longest_delay = math.inf
    """The most seconds by which a retry is delayed, because the call's deadline passes then."""
    last_writes: tuple[Write, ...] = ()
    """Further writes for the transaction of the ack, such as the result of a task."""
    retry_warning: str | None = None
    """Logged if the worker tries the message again after this run."""

    def ignore_attempts(self, count: int) -> None:
        """Leave the first `count` attempts out of `max_attempts` and the backoff, because a step has finished since."""
        self.counted_attempt = self.message.attempt - count
        self.is_last_attempt = self.rules.is_last(self.counted_attempt)

    @property
    def duration(self) -> float:
        """Seconds since the handler was started. After its success, the wait for a shared ack does not count."""
        return 0.0 if self.started is None else (self._ended or time.monotonic()) - self.started

    @property
    def can_be_repeated(self) -> bool:
        """Whether the handler can simply run again if its ack fails, so that the ack can skip its safeguards.

        This is false if the handler is already running again, has committed, or may run only once.
        """
        is_first_run = self.message.attempt == 1 and not (self.had_conflict or self.is_unrecorded)
        return is_first_run and not self.has_committed and self.rules.max_attempts != 1

    @property
    def is_abandoned(self) -> bool:
        """Whether the worker has taken the message from its thread."""
        return self.state is State.ABANDONED

    @property
    def is_due(self) -> bool:
        """Whether the lease must be renewed now."""
        return self.state in (State.WAITING, State.RUNNING) and time.monotonic() >= self.renew_at

    def lease_length(self, visibility: float) -> float:
        """Return the seconds for which to extend the lease. After its last renewal, it must outlast the timeout."""
        return visibility + (max(0, self.ends_at - time.monotonic()) if self.renew_at == math.inf else 0)

    def postpone_renewal(self) -> None:
        """Note that the lease has just been renewed."""
        self.renew_at = max(self.renew_at, time.monotonic() + self._renewal_interval)

    def start(self) -> bool:
        """Note that the handler starts. Like `decide`, `repeat`, `finish` and `abandon`, False in a wrong state."""
        with self.lock:
            if self.state is not State.WAITING:
                return False
            self.started = time.monotonic()
            self.ends_at, self.state = self.started + self.rules.timeout, State.RUNNING
            return True

    def decide(self) -> bool:
        """Stop the renewal, because the handler has ended."""
        return self._move(State.DECIDED, State.WAITING, State.RUNNING, State.DECIDED)

    def repeat(self) -> bool:
        """Note that the handler runs again, after a conflict."""
        return self._move(State.RUNNING, State.RUNNING, State.DECIDED)

    def finish(self) -> bool:
        """Stop the renewal, because only the ack is left to do."""
        self._ended = self._ended or time.monotonic()
        return self._move(State.FINISHED, State.RUNNING, State.DECIDED)

    def succeed(self) -> None:
        """Note that the ack was committed. Only one thread changes a delivery that is decided or finished."""
        self.state, self._ended = State.SUCCEEDED, self._ended or time.monotonic()

    def lose(self) -> None:
        """Note that the ack of a finished delivery has failed."""
        self.state = State.LOST

    def abandon(self, expected: State) -> bool:
        """Take the message from its thread, if it is still in this state."""
        return self._move(State.ABANDONED, expected)

    def _move(self, new: State, *allowed: State) -> bool:
        with self.lock:
            if self.state not in allowed:
                return False
            self.state = new
            self.decided_at = math.inf if new is State.RUNNING else min(self.decided_at, time.monotonic())
            return True

    def __str__(self) -> str:
        return str(self.message) if self._queue is None else f"{self.message} in {self._queue}"
