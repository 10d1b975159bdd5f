"""The figures of charts and of `doctor`. The database counts and sorts, so that only the result is loaded."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from qstore.explore.rows.columns import as_text, to_dicts
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.row_types import columns_of
from qstore.explore.rows.statements import fetch, select
from qstore.explore.rows.states import is_no_placeholder

EDGES = (0, 1, 10, 60, 600, 3_600, 6 * 3_600, 86_400, 7 * 86_400)
"""The lower limits of the ranges of age, in seconds."""


@dataclass(frozen=True, slots=True)
class Blockage:
    """The numbers of orphaned and of blocked groups, and the row of the group that has been blocked longest."""

    orphaned: int
    blocked: int
    longest: dict[str, Any] | None


def blockage(reader: Reader, long: timedelta, parked: Sequence[int] = ()) -> Blockage:
    """Count the groups that are blocked by a leased or delayed message, if that has lasted or will last `long`.

    `parked`: the ids of parked calls. A group that waits behind one of them does not count as blocked.
    """
    groups = select("groups", reader, None)
    is_blocked = "state IN ('in flight', 'delayed') AND messages > 1 AND (age > :long OR lease_left > :long)"
    is_blocked += f" AND {is_no_placeholder(reader.sql)}"
    if parked:
        is_blocked += f" AND head NOT IN ({', '.join(f'{id:d}' for id in parked)})"
    microseconds = long // timedelta(microseconds=1)
    counts = (
        f"SELECT count(CASE WHEN state = 'orphaned' THEN 1 END), count(CASE WHEN {is_blocked} THEN 1 END)"
        f" FROM ({groups}) AS g"
    )
    [(orphaned, blocked)] = fetch(reader, counts, long=microseconds)[1]
    if not blocked:
        return Blockage(orphaned, 0, None)
    first = f"SELECT * FROM ({groups}) AS g WHERE {is_blocked} ORDER BY coalesce(last_claimed_at, 0), group_id LIMIT 1"
    found = to_dicts(columns_of("groups", None), fetch(reader, first, long=microseconds)[1])
    return Blockage(orphaned, blocked, found[0] if found else None)


def largest_groups(readers: Sequence[Reader], most: int) -> tuple[list[tuple[str, str, int]], int]:
    """Return the label, state and number of messages of the largest groups, and the number of all groups."""
    largest = []
    total = 0
    for reader in readers:
        rows, count = _largest_groups(reader, most)
        queue = f"{reader.location.name}: " if len(readers) > 1 else ""
        largest += [(f"{queue}{group}", state, messages) for group, state, messages in rows]
        total += count
    return sorted(largest, key=lambda row: -row[2])[:most], total


def _largest_groups(reader: Reader, most: int) -> tuple[list[tuple[str, str, int]], int]:
    groups = select("groups", reader, None)
    query = f"SELECT group_id, state, messages FROM ({groups}) AS g ORDER BY messages DESC, group_id LIMIT :most"
    rows = [(as_text(group), state, messages) for group, state, messages in fetch(reader, query, most=most)[1]]
    if len(rows) < most:
        return rows, len(rows)
    count = "SELECT count(*) FROM (SELECT group_id FROM {groups} UNION SELECT group_id FROM {messages}) AS ids"
    return rows, fetch(reader, count)[1][0][0]


def ages(kind: str, reader: Reader) -> Sequence[Sequence[Any]]:
    """Count by state and age. Each row has a state, a position in EDGES (None without an age), and the number."""
    ranges = " ".join(f"WHEN age < {edge * 1_000_000} THEN {index}" for index, edge in enumerate(EDGES[1:]))
    query = (
        f"SELECT state, CASE {ranges} WHEN age IS NOT NULL THEN {len(EDGES) - 1} END, count(*)"
        f" FROM ({select(kind, reader, None)}) AS r GROUP BY 1, 2"
    )
    return fetch(reader, query)[1]
