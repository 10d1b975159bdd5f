"""Counts the dead calls whose tasks have committed, by the reasons of their dead letters."""

import time
from collections import Counter
from typing import NamedTuple

from qstore.calls.batches import calls_in
from qstore.calls.locations import rows_in
from qstore.common.validation import HIGHEST_INTEGER
from qstore.explore.rows.columns import as_text
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.statements import fetch

BATCH = 200
"""The most dead letters that one statement returns."""

SECONDS = 1.0
"""The time after which counting stops."""


class Committed(NamedTuple):
    """The number of dead calls with stored commits for each reason. `is_partial`: whether the time ran out."""

    by_reason: Counter[str]
    is_partial: bool = False


def count_committed(reader: Reader, up_to: int) -> Committed:
    """Count among the dead letters that meet the conditions of the reader, up to an id."""
    key = reader.location.kind.key
    payload = reader.payload_column
    where = " AND ".join((f"{key} > :after AND {key} <= :last AND {payload} LIKE :mark", *reader.conditions))
    query = f"""
        SELECT {key}, {reader.sql.undecoded("reason")}, {reader.payload_size} FROM {{dead_letters}} AS m
         WHERE {where} ORDER BY {key} LIMIT {BATCH}"""
    _, dead_letters, *_ = rows_in(reader.location, None).parts
    deadline = time.monotonic() + SECONDS
    by_reason = Counter[str]()
    after = -HIGHEST_INTEGER
    while True:
        _, rows = fetch(reader, query, 0, after=after, last=up_to, mark="%commit%")
        reasons = {id: as_text(reason) or "" for id, reason, _ in rows}
        for call in calls_in(reader.location, dead_letters, {id: size for id, _, size in rows}):
            if call.has_stored_commits:
                by_reason[reasons[call.id]] += 1
        if len(rows) < BATCH:
            return Committed(by_reason)
        if time.monotonic() >= deadline:
            return Committed(by_reason, is_partial=True)
        after = rows[-1][0]
