"""Warns if the cap on the rows of a queue's history cuts the period that a data frame was asked for."""

import warnings
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement

from qstore.activity import pruning
from qstore.explore.activity.tables import ATTEMPTS, Source, Table

_FINAL_STATES = Table("calls", queue="word", finished_at="instant")


class Series(NamedTuple):
    """The rows of a queue that one cap applies to."""

    name: str
    table: Table
    time: ColumnElement[Any]
    conditions: tuple[ColumnElement[bool], ...] = ()


SUCCESSES = Series("successes", ATTEMPTS, ATTEMPTS.c.started_at, (ATTEMPTS.c.outcome == "succeeded",))
FAILURES = Series("failures", ATTEMPTS, ATTEMPTS.c.started_at, (ATTEMPTS.c.outcome != "succeeded",))
FINAL_STATES = Series("final states of calls", _FINAL_STATES, _FINAL_STATES.c.finished_at)


def series_of_calls(states: Sequence[str] | None) -> list[Series]:
    """Return the series that have the calls in these states. None stands for all states."""
    if states is None or "succeeded" in states:
        return [SUCCESSES, FINAL_STATES]
    if "cancelled" in states or "expired" in states:
        return [FINAL_STATES]
    return []


def series_of_attempts(outcome: str | None, *, failed: bool | None) -> list[Series]:
    """Return the series that have the attempts with these filters."""
    if outcome is not None:
        failed = outcome != "succeeded"
    if failed is None:
        return [SUCCESSES, FAILURES]
    return [FAILURES] if failed else [SUCCESSES]


def warn_if_cut(sources: Iterable[Source], all_series: Sequence[Series], since: float | datetime | None) -> None:
    """Warn if a queue has as many rows since that time as it keeps. The warning names the caller of the caller."""
    for source in sources:
        start = source.time(pruning.RETENTION if since is None else since)
        for stored_name, name in source.names.items():
            queue = Source(source.reader, {stored_name: name})
            full = next((series for series in all_series if _is_full(queue, series, start)), None)
            if full is not None:
                warnings.warn(
                    f"the data frame can lack older rows: the queue {name} keeps only its newest"
                    f" {pruning.MOST_ATTEMPTS:,} {full.name}, which do not cover the period. For complete counts, use"
                    " view.totals",
                    stacklevel=3,
                )


def _is_full(queue: Source, series: Series, start: datetime) -> bool:
    if not queue.reader.has(series.table.name):
        return False
    query = queue.select(series.table, series.time).where(*series.conditions, series.time > start)
    return bool(queue.rows(query.offset(pruning.MOST_ATTEMPTS - 1).limit(1)))
