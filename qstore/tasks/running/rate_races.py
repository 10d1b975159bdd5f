"""Decides whether a worker keeps its timer for a rate limit, or leaves the limit's key to another worker.

When a rate limit allows another start, the workers that have a timer for its key *race* to wake the next call. They all
queue at the key's lock, where they hold up that call. So a worker that keeps losing ignores its timer, and only its
polls read the key. As soon as it wakes a call, it uses the timer again: the latest winner always has one.

A wake-up that finds no call is no lost race, because the call's message can be locked. A worker has lost only if it
sees that a call has been woken or started without it. The reads that renew the timers show this at no further cost.
"""

import math
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from qstore.calls.limits.rules import Backlog, Rule

LOSSES_TO_LEAVE = 2
"""After so many lost races in a row, a worker leaves a key to others. Any poll can beat a timer once, by chance."""


@dataclass
class _Race:
    """A worker's observations of one key since it last woke a call of that key."""

    losses: int = 0
    asleep_at: float = math.inf
    """The monotonic time of the last read, if that has found no woken call."""
    frees_at: float = math.inf
    """The monotonic time from which the rate limit allows a start, if the last read has found no woken call."""
    is_unserved: bool = False
    """Whether the last read has found room for a call, and no woken call. The winner can be gone."""

    def note_woken(self, seconds_ago: float) -> None:
        """Learn from a read that has found a woken call. The race is lost if it was woken since the last read."""
        if time.monotonic() - seconds_ago >= self.asleep_at:
            self.losses += 1
        self.asleep_at = math.inf
        self.frees_at = math.inf
        self.is_unserved = False

    def note_asleep(self, backlog: Backlog, rule: Rule, began: float) -> None:
        """Learn from a read that has found no woken call. The race is lost if the rate was used up again."""
        self.asleep_at = began
        self.is_unserved = backlog.can_wake(rule)
        if not backlog.waits_for_rate(rule):
            self.frees_at = began
            return
        if began >= self.frees_at:
            self.losses += 1
        self.frees_at = time.monotonic() + backlog.seconds_until_rate_frees(rule)


class RateRaces:
    """Counts the races that one worker has lost, for each key. Any thread can call `note_won` and `is_left`."""

    def __init__(self) -> None:
        self._races: dict[str, _Race] = {}

    def is_left(self, key: str) -> bool:
        """Whether this worker leaves a key to others, and so ignores its timer."""
        race = self._races.get(key)
        if race is None or race.is_unserved:
            return False
        return race.losses >= LOSSES_TO_LEAVE

    def note_read(self, key: str, rule: Rule, backlogs: Sequence[Backlog], began: float) -> None:
        """Learn from all backlogs of a key. `began`: the monotonic time before the statement that has read them."""
        starting = [backlog for backlog in backlogs if not backlog.resumes]
        if rule.rate is None or not starting:
            return
        race = self._races.setdefault(key, _Race())
        woken_ago = [backlog.woken_ago or 0 for backlog in starting if backlog.woken]
        if woken_ago:
            race.note_woken(min(woken_ago))
        else:
            race.note_asleep(starting[0], rule, began)  # all backlogs of a key count the same starts

    def note_won(self, key: str) -> None:
        """Note that this worker has woken a call of a key."""
        self._races.pop(key, None)

    def keep_only(self, keys: Collection[str]) -> None:
        """Forget the other keys."""
        for key in self._races.copy():
            if key not in keys:
                self._races.pop(key, None)
