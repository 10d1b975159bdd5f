"""The limits up to which `view.browse` counts and searches, and the records that it returns."""

from dataclasses import dataclass, field
from typing import Any

from qstore.explore.rows.similar import joined, similar_groups

CAP = 10_000
"""The highest exact count."""

SEARCHED = 100_000
"""The number of rows after which a filter stops."""


@dataclass(frozen=True, slots=True)
class Count:
    """A number of messages that was counted up to a limit. As text, it is `12` or `10,000+`.

    Attributes:
        value: The number that was counted.
        is_capped: Whether the count stopped at its limit, so that there can be more messages.
    """

    value: int
    is_capped: bool = False

    def __str__(self) -> str:
        return f"{self.value:,}{'+' if self.is_capped else ''}"


@dataclass(frozen=True, slots=True)
class Counts:
    """The numbers of messages in a queue by their state, from `Browse.counts`."""

    name: str
    """The name of the queue."""
    store: str
    """The kind of queue: `transport` or `localqueue`."""
    error: str | None
    """Why the queue cannot be read, or None. With an error, the counts are `0+`."""
    backlog: Count
    """The messages that are neither in flight nor delayed, including those that wait for their group."""
    in_flight: Count
    """The messages on which a worker has a lease."""
    delayed: Count
    """The messages that wait for the end of a delay or for a retry, and the parked calls."""
    dead: Count
    """The dead letters."""
    oldest_ready: float | None
    """The longest time in seconds for which a message has been ready. None if none is, and in a transport."""
    limited: Count = Count(0)
    """The calls that wait for a concurrency limit or rate limit. They also count as `delayed`."""


@dataclass(frozen=True, slots=True)
class Page:
    """One page of rows from `Browse`, and the position at which the next page begins."""

    rows: list[dict[str, Any]]
    """The rows as dicts. The method that returns the page names their keys."""
    after: Any = None
    """Pass this as `after=` (to `failures`, as `before=`) to get the next page. None on the last page."""
    stopped: bool = False
    """Whether a filter has searched its limit of rows before the page was full. `after` continues the search."""


@dataclass(frozen=True, slots=True)
class Matches:
    """The result of `Browse.dead_matches`: counts of the matching dead letters among the first 100,000."""

    count: int
    """The number of matching dead letters."""
    up_to: int | None
    """The highest id that was counted, for `DeadLetters.batches`."""
    stopped: bool
    """Whether there are dead letters that were not searched."""
    reasons: list[dict[str, Any]]
    """The 50 most frequent reasons: `reason`, `count`, and the times of the `first` and `last` dead letter."""
    other_reasons: int
    """The number of dead letters with other reasons."""
    all_reasons: list[dict[str, Any]] = field(default_factory=list, repr=False)
    """The 10,000 most frequent reasons, in the same form as `reasons`."""

    @property
    def errors(self) -> list[dict[str, Any]]:
        """The counts of `all_reasons`, with similar reasons merged as in `DeadLetters.by_error`."""
        return [joined(group, "reason") for group in similar_groups(self.all_reasons, "reason")]


def binds() -> dict[str, int]:
    """Return the values of `:cap` and `:searched`. One more row than the limit shows that there are more."""
    return {"cap": CAP + 1, "searched": SEARCHED + 1}


def capped(count: int, *, is_partial: bool = False) -> Count:
    """Convert a number of rows that was counted up to `:cap` to a `Count`."""
    return Count(min(count, CAP), is_partial or count > CAP)
