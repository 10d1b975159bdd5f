"""Decides when a `drain` has ended: each queue was empty after the last handler of any queue had ended."""

import threading
import time
from collections.abc import Callable
from typing import NamedTuple, Protocol

from qstore.worker.runtime import Runtime

CLAIM_INTERVAL = 1.0
"""Seconds until the next claim after an error, if a drain waits for a handler, or if a message waits for another."""

POLL_INTERVAL = 0.005
"""Seconds between two checks whether the other handlers have ended."""


class Load(NamedTuple):
    """How busy a dispatcher is. When this changes, a further claim can find messages."""

    messages: int
    """The messages that the dispatcher has yet to handle or settle."""
    blocked_queues: int
    """The queues that cannot take another thread now."""


class Drained(Protocol):
    """The part of a `Dispatcher` that a drain uses."""

    @property
    def is_stopped(self) -> bool:
        """Whether the worker claims no more messages."""

    @property
    def failed_at(self) -> float:
        """When a claim has last failed."""

    def load(self) -> Load:
        """Return how busy the dispatcher is."""

    def wake_parked(self) -> bool:
        """Wake the parked calls that need not wait any longer. Returns whether there can be some."""


class Drain:
    """The state that all dispatchers of a worker share. It does nothing unless `is_on`."""

    def __init__(self, runtime: Runtime, *, is_on: bool) -> None:
        self._runtime = runtime
        self.is_on = is_on
        self.dispatchers: list[Drained] = []
        self._last_find = object()
        """A token for the last claim that has found messages. Each such claim replaces it with a new object."""
        self._empty_after: dict[Drained, object] = {}
        """The value of `_last_find` when each dispatcher last found nothing while no handler was running."""
        self._found_nothing: set[Drained] = set()
        """The dispatchers whose latest claim has found no message."""
        self._waking = threading.Lock()
        """Held during `wake_parked`. Two polls at once could both skip a call, because the other has locked it."""

    @property
    def has_ended(self) -> bool:
        """Whether each queue was empty after the last handler had ended. A handler can send to any of them."""
        last_find = self._last_find
        return self.is_on and all(self._empty_after.get(dispatcher) is last_find for dispatcher in self.dispatchers)

    def note_claim(self) -> None:
        """Note that a claim has found messages, so that each queue must be found empty again."""
        self._last_find = object()

    def advance(self, dispatcher: Drained, claim: Callable[[bool], bool]) -> None:
        """Take one step of a drain: claim, and if that finds nothing, wait or note that the dispatcher is done.

        The dispatcher is done only if its claim was made while the whole worker was idle, because a running handler can
        send more messages. `claim` gets whether that is so, and returns whether it has found a message.
        """
        last_find = self._last_find
        if self._empty_after.get(dispatcher) is last_find:  # the other dispatchers have yet to claim
            self._runtime.pause(POLL_INTERVAL)
            return
        load = dispatcher.load()
        is_last_claim = self._is_idle(dispatcher)
        began = time.monotonic()
        has_found = claim(is_last_claim)
        if has_found:
            self._found_nothing.discard(dispatcher)
            return
        self._found_nothing.add(dispatcher)
        if not is_last_claim:
            self._wait_for_change(dispatcher, load)
            return
        has_claim_failed = dispatcher.failed_at >= began
        if not has_claim_failed and _is_unchanged(dispatcher, load):
            self._wake_or_end(dispatcher, last_find)

    def _is_idle(self, dispatcher: Drained) -> bool:
        """Whether no dispatcher has a message, and all queues of this dispatcher can claim.

        Queues of other dispatchers that cannot claim are ignored: their threads may hang, and the drain must still end.
        """
        load = dispatcher.load()
        if load.messages or load.blocked_queues:
            return False
        return not any(other.load().messages for other in self.dispatchers)

    def _wait_for_change(self, dispatcher: Drained, load: Load) -> None:
        """After an empty claim, wait for at most `CLAIM_INTERVAL` until the dispatcher has a reason to claim again.

        One reason is that its load changes, as when a handler ends. The other is that the whole worker has run out of
        messages, so that the next claim can end the drain.
        """
        deadline = time.monotonic() + CLAIM_INTERVAL
        while _is_unchanged(dispatcher, load) and time.monotonic() < deadline:
            all_found_nothing = len(self._found_nothing) == len(self.dispatchers)
            if all_found_nothing and self._is_idle(dispatcher):
                return
            self._runtime.pause(POLL_INTERVAL)

    def _wake_or_end(self, dispatcher: Drained, last_find: object) -> None:
        """Wake the parked calls that can go on. If there are none, note that the dispatcher has drained its queues.

        `last_find` is the token from before the empty claim. If another claim has replaced it, the note has no effect.
        """
        while not self._waking.acquire(blocking=False):
            self._runtime.pause(POLL_INTERVAL)
        try:
            if dispatcher.wake_parked():
                self.note_claim()
            else:
                self._empty_after[dispatcher] = last_find
        finally:
            self._waking.release()


def _is_unchanged(dispatcher: Drained, load: Load) -> bool:
    """Whether a dispatcher still has this load, and was not stopped."""
    return dispatcher.load() == load and not dispatcher.is_stopped
