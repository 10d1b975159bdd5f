"""Reads the paused tasks."""

from __future__ import annotations

from sqlalchemy import Text, literal_column, select, table, text

from qstore.activity.records import TASK_PAUSE
from qstore.explore.activity.tables import PAUSES, Record, Source, Table

PAUSED_TASKS = Table("paused_tasks", task="text", reason="text", paused_at="instant")
"""The rows of `pauses` that belong to tasks."""

IS_OF_TASK = f"substr(queue, 1, {len(TASK_PAUSE)}) = '{TASK_PAUSE}'"
TASK_NAME = f"substr(queue, {len(TASK_PAUSE) + 1})"


def paused_tasks_of(source: Source) -> list[Record]:
    """Return the paused tasks of an activity store."""
    place = source.reader.place
    if place.naming.native:
        return []
    pauses = table(place.naming.name(place.store, PAUSES.name), schema=place.naming.schema)
    task = literal_column(TASK_NAME, Text).label("task")
    columns = [task, PAUSES.c.reason, PAUSES.c.paused_at]
    return source.records(select(*columns).select_from(pauses).where(text(IS_OF_TASK)))
