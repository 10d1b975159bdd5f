"""How far `view.browse` counts and searches, and its results that say so."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from qstore.explore.rows.similar import joined, similar_groups

CAP = 10_000
"""The highest exact count."""

SEARCHED = 100_000
"""The number of rows after which a filter stops."""


@dataclass(frozen=True, slots=True)
class Count:
    """A number of messages. If it `is_capped`, there can be more. As text, it is `12` or `10,000+`."""

    value: int
    is_capped: bool = False

    def __str__(self) -> str:
        return f"{self.value:,}{'+' if self.is_capped else ''}"


@dataclass(frozen=True, slots=True)
class Counts:
    """The messages of a queue by their state. With an `error`, the queue cannot be read, and the counts are `0+`."""

    name: str
    store: str
    error: str | None
    backlog: Count
    """Neither in flight nor delayed. In the transport, this includes those that wait for their group."""
    in_flight: Count
    delayed: Count
    dead: Count
    oldest_ready: float | None
    """The most seconds for which a message has been ready. None in the transport, which does not store this."""
    limited: Count = Count(0)
    """The delayed calls that a limit of their task holds back."""


@dataclass(frozen=True, slots=True)
class Page:
    """Some rows, and where the next ones begin."""

    rows: list[dict[str, Any]]
    after: Any = None
    """An id or a text. Pass it to the next call. None at the end."""
    stopped: bool = False
    """Whether a filter has stopped at its limit of rows. `after` continues the search."""


@dataclass(frozen=True, slots=True)
class Matches:
    """The dead letters that match some filters, among the first 100,000."""

    count: int
    up_to: int | None
    """The highest id that was counted, for `DeadLetters.batches`."""
    stopped: bool
    """Whether there are dead letters that were not searched."""
    reasons: list[dict[str, Any]]
    """The 50 most frequent, each with `reason`, `count`, and the times of its `first` and `last` dead letter."""
    other_reasons: int
    """The number of dead letters with other reasons."""
    all_reasons: list[dict[str, Any]] = field(default_factory=list, repr=False)
    """Like `reasons`, but up to 10,000."""

    @property
    def errors(self) -> list[dict[str, Any]]:
        """The counts of `all_reasons`, with similar ones joined as in `DeadLetters.by_error`."""
        return [joined(group, "reason") for group in similar_groups(self.all_reasons, "reason")]


def binds() -> dict[str, int]:
    """Return the values of `:cap` and `:searched`. One more row than the limit shows that there are more."""
    return {"cap": CAP + 1, "searched": SEARCHED + 1}


def capped(count: int, *, is_partial: bool = False) -> Count:
    """Return the result of counting up to `:cap`."""
    return Count(min(count, CAP), is_partial or count > CAP)
