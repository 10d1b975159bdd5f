"""A message that a worker holds, and its states. `docs/contributing.md` has a drawing of them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from enum import Enum, auto
from typing import Any

from qstore.worker.message import Message
from qstore.worker.rules import Rules

Join = Callable[[Any], Any]
"""Returns the sync repository of a store in a transaction that the worker has begun."""

Write = Callable[[Join], None]


class State(Enum):
    """Where a delivery is. The lease is renewed only in the first two states."""

    WAITING = auto()
    """It was claimed, and waits for a thread."""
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
    """The thread of the handler and the thread that renews the leases share it. Only its methods change the state."""

    def __init__(
        self,
        message: Message,
        rules: Rules,
        lock: AbstractContextManager[object],
        visibility: float,
        queue: str | None,
    ) -> None:
        self.rules = rules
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
        """When the worker takes the message from its thread: it has waited too long, or its handler has."""
        self.interrupt: Callable[[], object] | None = None
        """Ends the handler as far as that is possible."""
        self.is_unrecorded = False
        """Whether the handler runs again because its success could not be recorded."""
        self.is_unreported = False
        """Whether the ack has joined a batch, and the result is still to be reported."""
        self.had_conflict = False
        """Whether the handler runs again because of another transaction."""
        self.has_committed = False
        """Whether a handler with `atomic=False` has committed a write."""
        self._ended: float | None = None

    is_cancelled = False
    is_stopping = False
    """Whether the worker shuts down."""
    progress: tuple[str, bytes] | None = None
    """The key and the value that the localkv should have while the handler runs."""
    last_writes: tuple[Write, ...] = ()
    """They run in the transaction of the ack."""

    @property
    def duration(self) -> float:
        """Seconds since the handler was started. After its success, the wait for a shared ack does not count."""
        return 0.0 if self.started is None else (self._ended or time.monotonic()) - self.started

    @property
    def can_be_repeated(self) -> bool:
        """Whether a quicker ack may fail, because the handler can simply run again. Not if it already does."""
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

    def postpone_renewal(self) -> None:
        """Note that the lease has just been renewed."""
        self.renew_at = max(self.renew_at, time.monotonic() + self._renewal_interval)

    def start(self) -> bool:
        """Note that the handler starts. Like the next methods, it returns False if the state does not allow this."""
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
        """Run the handler again, after a conflict."""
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
