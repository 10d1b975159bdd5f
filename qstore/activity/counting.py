"""Finds the attempts that are too many, without counting all of them at each call."""

from __future__ import annotations

from typing import Any, NamedTuple

from qstore.activity.dialects import Dialect
from qstore.backends.database.transaction import Transaction

OF_QUEUE = "{attempts} AS a WHERE queue = CAST(:queue AS text)"


class Position(NamedTuple):
    """The place of an attempt in the order in which attempts are deleted."""

    started_at: Any
    id: int


class Series(NamedTuple):
    """The attempts of a queue that share a limit. Each field is SQL."""

    rows: str
    rows_by_id: str
    """The same rows, with a condition that lets an index find the newest ids."""
    position: str
    newest_first: str
    up_to: str
    """The condition for the rows up to a position."""


# No outcome sorts after `succeeded`. With `=`, PostgreSQL could read the attempts of all queues in the order of ids.
SUCCESSES = Series(
    rows=f"{OF_QUEUE} AND outcome >= 'succeeded'",
    rows_by_id=f"{OF_QUEUE} AND outcome = 'succeeded'",
    position="NULL, id",
    newest_first="ORDER BY outcome DESC, id DESC",
    up_to="<successes up to :last_id>",
)

FAILURES = Series(
    rows=f"{OF_QUEUE} AND outcome <> 'succeeded'",
    rows_by_id=f"{OF_QUEUE} AND outcome IN ('failed', 'dead-lettered')",
    position="started_at, id",
    newest_first="ORDER BY started_at DESC, id DESC",
    up_to="started_at <= <time :last_at> AND (started_at < <time :last_at> OR id <= CAST(:last_id AS bigint))",
)


class Count(NamedTuple):
    """What the last complete count has found. It holds until a tenth of the limit has been added."""

    highest_id: int
    recent: int
    """The rows among the last ids, which each call counts again."""
    mark: Position | None
    """The row that was a tenth of the limit away from being too many. None if there were fewer rows."""


Counts = dict[tuple[str, Series], Count]
"""For each queue and series of one database."""


def newest_beyond(
    most: int, tx: Transaction, sql: Dialect, queue: str, series: Series, counts: Counts
) -> Position | None:
    """Return the newest row that is not among the newest `most`.

    Each new row brings the mark one place closer to the limit, also if another worker deletes older rows. So a call
    only counts the new rows, and goes the rest of the way from the mark.
    """
    margin = most // 10
    overlap = most // 100  # on PostgreSQL, an attempt can be committed after one with a higher id
    highest_id = tx.rows(sql["SELECT max(id) FROM {attempts}"])[0][0] or 0

    def count_recent(before: int) -> int:
        query = f"SELECT count(*) FROM {series.rows_by_id} AND id > CAST(:id AS bigint)"
        return int(tx.rows(sql[query], queue=queue, id=before - overlap)[0][0])

    def skip(number: int, condition: str, **binds: Any) -> Position | None:
        query = f"""
            SELECT {series.position} FROM {series.rows} AND {condition} {series.newest_first}
             LIMIT 1 OFFSET CAST(:number AS bigint)"""
        found = tx.rows(sql[query], queue=queue, number=number, **binds)
        return Position(*found[0]) if found else None

    count = counts.get((queue, series))
    added = count_recent(count.highest_id) - count.recent if count and count.highest_id <= highest_id else -1
    if count is None or not 0 <= added <= margin:
        count = counts[queue, series] = Count(highest_id, count_recent(highest_id), skip(most - margin, "1 = 1"))
        added = 0
    if count.mark is None:
        return None
    return skip(margin - added, series.up_to, last_at=count.mark.started_at, last_id=count.mark.id)
