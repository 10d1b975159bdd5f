"""Finds the schedule that an operator names in a command or a form, and changes it."""

from collections.abc import Sequence
from typing import Any

from sqlalchemy.orm import Session

from qstore.calls.schedules.in_code import remove, set_paused
from qstore.calls.schedules.keys import ScheduleId
from qstore.calls.schedules.running import run_now
from qstore.calls.schedules.stored import StoredSchedules
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput, short_repr
from qstore.explore.rows.task_queues import task_localkvs, task_queues
from qstore.explore.view import View
from qstore.localkv import LocalKvRepository
from qstore.write_session import in_own_transaction

_CHANGES = {"pause": StoredSchedules.pause, "resume": StoredSchedules.resume, "remove": StoredSchedules.remove}


class UnknownSchedule(InvalidInput):
    """No schedule has this name or key."""


def in_code(view: View, task: str | None, prefix: str) -> list[dict[str, Any]]:
    """Return the schedules in code that match a search. Their names take the place of keys."""
    return [
        schedule
        for schedule in view.browse.schedules()
        if task in (None, schedule["task"]) and schedule["name"].startswith(prefix)
    ]


def chosen_localkv(locations: Sequence[StoreLocation], name: str | None) -> StoreLocation:
    """Return the localkv of tasks with this name, or else the only one."""
    stores = {location.name: location for location in task_localkvs(locations)}
    if not stores:
        raise InvalidInput("PLACE", "expected the database of an application with tasks, found no queue of tasks")
    if name is None and len(stores) > 1:
        prefixes = ", ".join(sorted(str(location.mount.prefix) for location in stores.values()))
        raise InvalidInput("--prefix", f"expected one of {prefixes}, which have separate schedules, found none")
    if name is not None and name not in stores:
        raise InvalidInput("store", f"expected one of {', '.join(stores)}, found {short_repr(name)}")
    return stores[name or next(iter(stores))]


class Operator:
    """Changes the schedules of one localkv. Without a `task`, the `key` is the name of a schedule in code."""

    def __init__(self, view: View, writable: Sequence[StoreLocation], store: str | None = None) -> None:
        self._view = view
        self._localkv = chosen_localkv(writable, store)
        self._queues = [location for location in task_queues(writable) if location.mount == self._localkv.mount]

    def run(self, task: str | None, key: str) -> str:
        """Send the call of a schedule now, and return its ref."""
        if task is None:
            name = self._in_code(key).get("queue")
        else:
            localkv = LocalKvRepository(self._localkv.engine, naming=self._localkv.naming)
            found = StoredSchedules(localkv).get(ScheduleId(task, key))
            name = found[1].queue if found else None
        if name is None:
            expected = "in code, or a key with --task" if task is None else f"of the task {short_repr(task)}"
            raise UnknownSchedule("schedule", f"expected a schedule {expected}, found none for {short_repr(key)}")
        queue = next((location for location in self._queues if name in (location.name, location.queue)), None)
        if queue is None:
            raise InvalidInput("schedule", f"expected its queue {short_repr(name)}, found none. Wait for its next tick")
        return f"{queue.name}:{run_now(queue.engine, queue, key if task is None else ScheduleId(task, key)).id}"

    def change(self, action: str, task: str | None, key: str) -> bool:
        """Apply "pause", "resume" or "remove". Returns whether that has changed anything."""
        if task is None and action == "remove" and self._in_code(key).get("has_worker"):
            found = f"found {short_repr(key)}. Remove it from your code, and restart the workers"
            raise InvalidInput("schedule", f"expected a schedule that no living worker has, {found}")

        def work(session: Session) -> bool:
            localkv = LocalKvRepository(session, naming=self._localkv.naming)
            if task is not None:
                return _CHANGES[action](StoredSchedules(localkv), ScheduleId(task, key))
            if action == "remove":
                return remove(localkv, key)
            has_changed = set_paused(localkv, key, is_paused=action == "pause")
            if has_changed is None:
                unknown = (
                    f"No worker has stored a schedule in code with the name {short_repr(key)}. If it is new, start a"
                    " worker first, or use tasks.pause_schedule"
                )
                raise UnknownSchedule("--task", f"expected the task of the key, found none. {unknown}")
            return has_changed

        return in_own_transaction(self._localkv.engine, self._localkv.mount, work)

    def _in_code(self, name: str) -> dict[str, Any]:
        schedules = self._view.browse.schedules()
        return next(
            (schedule for schedule in schedules if (schedule["store"], schedule["name"]) == (self._localkv.name, name)),
            {},
        )
