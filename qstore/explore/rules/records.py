"""The input and the output of a rule: the facts about a queue, and a problem."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from typing import Any

from qstore.common.escaping import escape
from qstore.discovery import StoreLocation
from qstore.explore.activity.situation import Situation
from qstore.explore.browse import Browse, Counts
from qstore.explore.durations import format_duration
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.terms import Terms


@dataclass(frozen=True, slots=True)
class Facts:
    """The capped counts of a queue, and its records from `view.activity`. Attempts are those of the last hour."""

    location: StoreLocation
    terms: Terms
    now: datetime
    counts: Counts
    has_activity: bool
    pause: dict[str, Any] | None
    workers: list[dict[str, Any]]
    """The workers of the queue, including those that have ended."""
    succeeded: int
    failed: int
    errors: list[dict[str, Any]]
    """The errors of the last hour, the most frequent first."""
    failing_minutes: list[datetime]
    has_dead_calls: bool = False
    """Whether the dead letters are calls of tasks."""

    @property
    def alive(self) -> list[dict[str, Any]]:
        """The workers that are alive."""
        return [worker for worker in self.workers if worker["is_alive"]]

    @property
    def last_worker(self) -> dict[str, Any] | None:
        """The worker that was seen last."""
        return max(self.workers, key=lambda worker: worker["seen_at"], default=None)

    def since(self, time: datetime) -> float:
        """Return the seconds from a time until now."""
        return max((self.now - time).total_seconds(), 0)

    def ago(self, time: datetime) -> str:
        """Format the duration from a time until now."""
        return format_duration(self.since(time))


@dataclass(frozen=True, slots=True)
class Inquiry:
    """The input of a rule that reads rows: the facts of a queue, and readers. `situation` needs an activity store."""

    facts: Facts
    browse: Browse
    reader: Reader
    situation: Situation | None
    locations: tuple[StoreLocation, ...]
    """All stores of the view, because a call can wait for calls of other queues."""


@dataclass(frozen=True, slots=True)
class Problem:
    """The parts of a problem's description. `doctor` and the dashboard each join them in their own way."""

    kind: str
    what: str
    advice: str = ""
    _: KW_ONLY
    quote: str = ""
    """An error of the application, which follows `what`."""
    command: str = ""
    is_hint: bool = False
    subject: str = ""
    """The store or database. A rule leaves it empty."""
    queue: str = ""
    """The name of the queue in the view. A rule leaves it empty."""
    message_id: int | None = None
    holds: Callable[[Facts], bool] = field(default=lambda _: True, compare=False, repr=False)
    """A function that tells whether the problem is still true according to newer facts of the queue."""

    @property
    def sentence(self) -> str:
        """All parts as one text."""
        what = f"{self.what} {escape(self.quote)}" if self.quote else self.what
        return f"{what}; {self.advice}" if self.advice else what
