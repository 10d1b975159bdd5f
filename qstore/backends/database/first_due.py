"""Finds out with one statement which of several queues have no message, so that idle queues cost next to nothing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache

from qstore.backends.database.transaction import Row, StoreContext
from qstore.naming import Names

MAX_QUEUES = 100
"""Queues in one statement. Both databases limit the columns of a result."""


@dataclass(frozen=True, slots=True)
class FirstDue:
    """An SQL expression without parameters: when a queue has its next message, or NULL if it has none in sight.

    The time may be too early, but never too late.
    """

    sql: str
    is_relative: bool
    """Whether it gives the seconds from now. Otherwise, it gives the epoch seconds of the store's clock."""


def seconds_until_due(queues: Sequence[tuple[StoreContext, FirstDue]], select: Callable[[str], Row]) -> list[float]:
    """Return for each queue the seconds in which it has no message. `select`: runs a statement and returns its row."""
    found = []
    for start in range(0, len(queues), MAX_QUEUES):
        some = queues[start : start + MAX_QUEUES]
        row = select(_statement(tuple((context.names, due.sql) for context, due in some)))
        for (context, due), value in zip(some, row, strict=True):
            found.append(float("inf") if value is None else float(value) - (0 if due.is_relative else context.now()))
    return found


@lru_cache(maxsize=32)
def _statement(queues: tuple[tuple[Names, str], ...]) -> str:
    return "SELECT " + ",\n".join(f"{names.render(sql)} AS due{number}" for number, (names, sql) in enumerate(queues))
