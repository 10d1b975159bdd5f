"""The records of a `claim` or `receive` that waits for messages. `watcher.py` wakes such calls."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from qstore.backends.database.transaction import StoreContext

Available = tuple[int, float | None]
"""How many messages can be taken now, and the seconds until the next one becomes available by time."""

CountAvailable = Callable[..., Available]
"""An operation that returns `Available` for a store. Its first argument after the transaction limits the count."""

LONGEST_PAUSE = 0.25
"""The longest backoff, in seconds, before waking a call that has repeatedly been woken and found no message."""


@dataclass(frozen=True, slots=True)
class FirstDue:
    """An SQL expression without parameters: when a queue's next message is available, or NULL if it has none.

    The time may be too early, but never too late.
    """

    sql: str
    is_relative: bool
    """Whether the expression gives the seconds from now. Otherwise, it gives the epoch seconds of the store's clock."""


class EndableWait(float):
    """The seconds for the argument `wait` of one call, as an object through which another thread can end the wait."""

    call: WaitingCall | None = None
    """The waiting call. None until the call has found the queue empty."""
    is_ended = False
    begins_asleep = False
    """Whether the call waits before its first claim, as the queue was just emptied. Only for calls of many messages."""

    def end(self) -> None:
        """Let the call return without a message, unless it is just taking one. This does not block."""
        self.is_ended = True
        if self.call is not None:
            self.call.notify()


@dataclass(frozen=True, slots=True)
class Wait:
    """How long a call waits, and for which messages."""

    seconds: float
    count_available: CountAvailable
    first_due: FirstDue
    args: tuple[Any, ...] = ()
    endable: EndableWait | None = None

    @property
    def begins_asleep(self) -> bool:
        """Whether the call waits before it first tries to take messages."""
        return self.endable is not None and self.endable.begins_asleep


@dataclass(slots=True, eq=False)
class WaitingCall:
    """A claim or receive that waits for a message."""

    wait: Wait
    context: StoreContext
    is_closed: Callable[[], bool]
    """Whether the repository was closed, so that the call ends."""
    notify: Callable[[], object]
    """Wakes the call. It can be called more than once."""
    is_known: bool = False
    """Whether the call is registered with the watcher."""
    is_finished: bool = False
    has_taken: bool = False
    """Whether the call has finished with a message."""
    woken_at: float | None = None
    """When the call was woken. None while it sleeps."""
    pause: float = 0.0
    """The backoff: seconds for which the call is not woken again, after it was woken and found no message."""
    paused_until: float = 0.0
    ends: float = field(init=False)
    empty_at: float = field(init=False)
    """When the store has last answered that there is no message for the call."""

    def __post_init__(self) -> None:
        self.empty_at = time.monotonic()
        self.ends = self.empty_at + self.wait.seconds
        if self.wait.endable is not None:
            self.wait.endable.call = self
            if self.is_ended:
                self.notify()

    @property
    def is_ended(self) -> bool:
        """Whether the caller has ended the wait."""
        return self.wait.endable is not None and self.wait.endable.is_ended

    def seconds_left(self) -> float:
        """Return how long the call may still wait."""
        return max(self.ends - time.monotonic(), 0)

    def wake(self) -> None:
        """Wake the call, so that it tries to claim a message, and double its backoff."""
        self.woken_at = time.monotonic()
        self.pause = min(max(2 * self.pause, 0.001), LONGEST_PAUSE)
        self.notify()
