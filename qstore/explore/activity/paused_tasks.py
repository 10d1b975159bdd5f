"""Reads the paused tasks."""

from sqlalchemy import select, table

from qstore.activity.records import TASK_PAUSE
from qstore.common.clock import utc
from qstore.explore.activity.tables import PAUSES, Record, Source, Table

PAUSED_TASKS = Table("paused_tasks", task="text", reason="text", paused_at="instant")
"""The rows of `pauses` that belong to tasks."""

IS_OF_TASK = f"substr(queue, 1, {len(TASK_PAUSE)}) = '{TASK_PAUSE}'"
TASK_NAME = f"substr(queue, {len(TASK_PAUSE) + 1})"


def paused_tasks_of(source: Source) -> list[Record]:
    """Return the paused tasks of an activity store."""
    if source.reader.location.naming.native:  # the file of one queue has no tasks
        return []
    _, of_tasks = pauses_of(source)
    return of_tasks


def pauses_of(source: Source) -> tuple[list[Record], list[Record]]:
    """Return the pauses of a source's queues, and the paused tasks. This is one statement."""
    location = source.reader.location
    pauses = table(location.naming.name(location.store, PAUSES.name), schema=location.naming.schema)
    of_queues = []
    of_tasks = []
    for name, reason, paused_at in source.rows(select(*PAUSES.c).select_from(pauses)):
        pause = {"reason": reason, "paused_at": utc(paused_at)}
        if location.naming.native or name in source.names:
            of_queues.append({"queue": source.name_of(name), **pause})
        elif name.startswith(TASK_PAUSE):
            of_tasks.append({"task": name.removeprefix(TASK_PAUSE), **pause})
    return of_queues, of_tasks
