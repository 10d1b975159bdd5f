"""Lets a watcher poll a queue less often while other processes keep taking its messages first.

Without this, each idle worker of a fleet counts and claims for each message. The worker that wins goes on at full
speed, so no leader is needed.
"""

import math
import random
import time

from qstore.formats.naming import Names

FREE_LOSSES = 1
"""Races that a watcher can lose in a row without a pause."""

SHORTEST_PAUSE = 0.03

LONGEST_PAUSE = 0.25
"""The most seconds by which a pause delays a message. Up to this, the pause doubles with each lost race."""

OWN_SEND = 10.0
"""Seconds for which a queue gets no pause after this process has sent to it. The commit can come that much later."""

_sent_at: dict[Names, float] = {}


def note_send(queue: Names) -> None:
    """Note that this process sends a message to a queue on a server."""
    _sent_at[queue] = time.monotonic()


class Cooldown:
    """The races that a watcher has lost for one queue since the last successful claim. Only its thread uses this.

    A race is lost if a poll has seen a message, no waiting call has got it, and a later poll finds it gone. A claim in
    vain is not enough: a lone worker makes one after the notification of another queue, or for a locked message.
    """

    def __init__(self, queue: Names) -> None:
        self._queue = queue
        self._losses = 0
        self._has_seen_message = False
        self._pauses_until = -math.inf

    @property
    def is_losing(self) -> bool:
        """Whether so many races were lost that each empty poll begins a pause."""
        return self._losses > FREE_LOSSES

    def seconds_left(self) -> float:
        """Return for how long the queue needs no poll."""
        now = time.monotonic()
        if now >= self._pauses_until or now < _sent_at.get(self._queue, -math.inf) + OWN_SEND:
            return 0.0
        return self._pauses_until - now

    def note_message(self) -> None:
        """Note that a poll has seen a message."""
        self._has_seen_message = True

    def note_empty_poll(self, next_due_in: float | None) -> None:
        """Note that a poll has found no message, while no call was claiming. A pause ends when a message is due."""
        if self._has_seen_message:
            self._has_seen_message = False
            self._losses += 1
        if not self.is_losing:
            return
        doublings = min(self._losses - FREE_LOSSES - 1, 10)
        longest = min(SHORTEST_PAUSE * 2**doublings, LONGEST_PAUSE)
        pause = random.uniform(longest / 2, longest)  # noqa: S311  the processes must not poll together
        if next_due_in is not None:
            pause = min(pause, next_due_in)
        self._pauses_until = time.monotonic() + pause
