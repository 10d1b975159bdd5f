"""Pauses and resumes a task without the application's code, for the commands and the dashboard."""

from collections.abc import Sequence
from functools import cache, partial
from typing import Any

from qstore.activity.records import LONGEST_NAME
from qstore.calls import pausing
from qstore.calls.filter import CallFilter
from qstore.calls.locations import stored_name
from qstore.calls.operations import Calls
from qstore.calls.stores import CallStores
from qstore.common.validation import check_text
from qstore.discovery import StoreLocation
from qstore.stores import LOCALKV


def pause_task(queues: Sequence[StoreLocation], task: str, reason: str) -> None:
    """Pause a task. `queues`: all queues of tasks of one mount, on a writable bind.

    Raises InvalidInput if the workers do not know the name, and no call has it.
    """
    stores = _stores_of(queues)
    if not has_task(queues, task):
        pausing.refuse_unknown(stores, task)
    pausing.pause(stores, task, reason)


def has_task(queues: Sequence[StoreLocation], task: str) -> bool:
    """Whether a worker of these queues has reported a task, or one of their calls has its name."""
    check_text("task", task, at_most=LONGEST_NAME)
    stores = _stores_of(queues)
    stores.activity.require_calls()
    if task in pausing.PausedCalls(stores).tasks_of_workers():
        return True
    return bool(Calls(queues).find(CallFilter(task=task), 1).calls)


def resume_task(queues: Sequence[StoreLocation], task: str) -> bool:
    """End the pause of a task. Returns whether it was paused. `queues`: as for `pause_task`."""
    check_text("task", task, at_most=LONGEST_NAME)
    return pausing.resume(_stores_of(queues), [task])


def _stores_of(queues: Sequence[StoreLocation]) -> CallStores:
    by_name = {stored_name(queue): queue for queue in queues}

    def open_queue(name: str) -> Any:
        queue = by_name[name]
        options = {"event_type": Any} if queue.kind.has_groups else {}
        return queue.kind.repository(queue.bind, naming=queue.naming, **options)

    first = queues[0]
    return CallStores(list(by_name), cache(open_queue), partial(LOCALKV.repository, first.bind, naming=first.mount))
