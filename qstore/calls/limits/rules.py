"""The numbers of a limit, and the records that the operations of limits take and return."""

import math
from typing import NamedTuple

from qstore.calls.parking import RESUMING

MOST = 1_000_000
"""The highest number in a limit."""

MOST_AHEAD = 32
"""With so many older calls of a key that wait to start, `add_if_free` leaves the decision to the full check."""


class Rule(NamedTuple):
    """The numbers of a `Limit`: `at_once` concurrent calls, and `rate` starts within `period` seconds."""

    at_once: int | None
    rate: int | None
    period: float

    def free_slots(self, running: int) -> int:
        """Return how many more calls the concurrency limit allows while `running` calls run."""
        if self.at_once is None:
            return MOST
        return max(0, self.at_once - running)

    def room(self, running: int, recent: int) -> int:
        """Return how many calls can start now, given `running` calls and `recent` starts within the period."""
        free_slots = self.free_slots(running)
        if self.rate is None:
            return min(free_slots, MOST)
        return min(free_slots, max(0, self.rate - recent))


class Slot(NamedTuple):
    """Identifies the row in `starts` of a call that has started. `token` tells the deliveries of one message apart."""

    key: str
    token: str
    queue: str
    id: int


class Waiter(NamedTuple):
    """A call that waits for a limit. It can have been woken already."""

    id: int
    resumes: bool


class Backlog(NamedTuple):
    """Calls of one queue that wait for one limit key."""

    parked_key: str
    """The value of `parked.key`: the key of the limit, with the prefix `RESUMING` for calls that resume."""
    queue: str
    woken: int
    """The number of calls that were woken, and have not started yet."""
    woken_ago: float | None
    """Seconds since the last call was woken."""
    running: int
    recent: int
    """The number of starts within the period of the rate limit."""
    rate_frees_in: float | None
    """Seconds until the oldest of these starts no longer counts."""

    @property
    def key(self) -> str:
        """The key of the limit, without the prefix `RESUMING`."""
        return self.parked_key.removeprefix(RESUMING)

    @property
    def resumes(self) -> bool:
        """Whether these calls wait to resume. A rate limit does not count them."""
        return self.parked_key.startswith(RESUMING)

    def can_wake(self, rule: Rule) -> bool:
        """Whether the limit lets more of these calls run than have been woken."""
        if self.resumes:
            return rule.free_slots(self.running) > self.woken
        return rule.room(self.running, self.recent) > self.woken

    def waits_for_rate(self, rule: Rule) -> bool:
        """Whether the rate limit keeps all of these calls from starting."""
        if rule.rate is None or self.resumes:
            return False
        return self.recent >= rule.rate

    def seconds_until_rate_frees(self, rule: Rule) -> float:
        """Return when the rate limit can next allow a further start. Infinity if it does not count these calls.

        While the woken calls do not start, for example in a paused queue, the result grows with their wait.
        """
        if rule.rate is None or self.resumes:
            return math.inf
        if self.rate_frees_in is None:
            return max(rule.period, (self.woken_ago or 0) / 4)
        return self.rate_frees_in
