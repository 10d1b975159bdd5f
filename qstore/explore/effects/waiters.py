"""Finds the calls that wait for other calls. No index leads from a call to them, so this reads all of them at once."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Literal, NamedTuple

from pydantic_core import from_json

from qstore.backends.backend import backend_of
from qstore.calls.places import stored_name
from qstore.calls.stored import CallId
from qstore.common.validation import HIGHEST_INTEGER
from qstore.discovery import StoreLocation
from qstore.explore.activity.tables import by_mount, names_of
from qstore.explore.activity.waiting import has_calls_revision
from qstore.explore.rows.columns import Rows
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.statements import fetch
from qstore.explore.rows.task_queues import task_queues
from qstore.stores import ACTIVITY

MOST_FOR_PAGE = 100_000
"""The most waiting calls that a page reads."""

Kind = Literal["after", "cleanup", "strict", "workflow"]


class Waiter(NamedTuple):
    """A call that waits for other calls.

    Its `kind` is `after` for the defaults of `after=`, `cleanup` with only `despite_dead=True`, `strict` with
    `despite_cancelled=False`, and `workflow` in `steps.wait_for`.
    """

    call: CallId
    kind: Kind
    state: Literal["waiting", "due", "dead"]
    """A call that is `due` has reached its deadline, or was released by hand."""
    dependencies: list[CallId]
    """The calls that it waits for. Some of them can have ended."""

    @property
    def is_dead(self) -> bool:
        """Whether the call is a dead letter. It then waits again after a retry."""
        return self.state == "dead"


class Waiters:
    """The waiting calls in the queues of tasks among `places`. `most`: the most calls to read."""

    def __init__(self, places: Sequence[StoreLocation], most: int | None = None) -> None:
        self.is_partial = False
        """Whether further calls wait that were not read."""
        self._by_dependency = defaultdict[CallId, list[Waiter]](list)
        left = HIGHEST_INTEGER - 1 if most is None else most
        for queues in by_mount(task_queues(places)):
            if not has_calls_revision(Reader(queues[0])):
                continue
            for queue in queues:
                rows = _read(queue, left + 1)
                if len(rows) > left:
                    self.is_partial = True
                    rows = rows[:left]
                left -= len(rows)
                self._add(queue, rows, names_of(queues))

    def of(self, call: CallId) -> list[Waiter]:
        """Return the calls that wait for a call."""
        return self._by_dependency.get(call, [])

    def behind(self, calls: Collection[CallId], through: Collection[Kind]) -> dict[CallId, Waiter]:
        """Return the other calls that wait for these calls, and so on for each found call of the kinds `through`."""
        found: dict[CallId, Waiter] = {}
        level: Iterable[CallId] = calls
        while level:
            next_level = []
            for call in level:
                for waiter in self.of(call):
                    if waiter.call in found or waiter.call in calls:
                        continue
                    found[waiter.call] = waiter
                    if waiter.kind in through:
                        next_level.append(waiter.call)
            level = next_level
        return found

    def _add(self, queue: StoreLocation, rows: Rows, names: dict[str, str]) -> None:
        """Index the rows of `_read`. `names`: the view's name of each queue of the mount, by its stored name."""
        for id, kind, state, listed in rows:
            dependencies = [
                CallId(names.get(name, name), dependency)
                for name, ids in from_json(listed).items()
                for dependency in ids
            ]
            waiter = Waiter(CallId(queue.name, id), kind, state, dependencies)
            for dependency in dependencies:
                self._by_dependency[dependency].append(waiter)


def _read(queue: StoreLocation, most: int) -> Rows:
    """Return the id, kind, state and JSON of the dependencies of each waiting call of a queue.

    The row of a deleted call stays in `parked` until a worker sweeps it, so this also looks for the call.
    """
    activity = queue.mount.of(ACTIVITY.name, queue.engine.name)
    key = queue.kind.key
    query = f"""
        SELECT p.message_id,
               CASE WHEN p.reason = 'after' THEN 'after'
                    WHEN p.reason = 'after despite dead' THEN 'cleanup'
                    WHEN (SELECT 1 FROM {activity["steps"]} AS s
                           WHERE s.queue = p.queue AND s.message_id = p.message_id LIMIT 1) IS NULL THEN 'strict'
                    ELSE 'workflow' END,
               CASE WHEN m.{key} IS NULL THEN 'dead' WHEN p.until > :seconds THEN 'waiting' ELSE 'due' END,
               p.calls
          FROM {activity["parked"]} AS p LEFT JOIN {{messages}} AS m ON m.{key} = p.message_id
         WHERE p.queue = :queue AND p.calls IS NOT NULL
           AND (m.{key} IS NOT NULL OR (SELECT 1 FROM {{dead_letters}} AS d WHERE d.{key} = p.message_id) IS NOT NULL)
         LIMIT :most"""
    with Reader(queue).connected() as reader, reader.place.reading() as connection:
        now = reader.now(connection)
        with backend_of(connection).without_jit(connection):
            return fetch(reader, query, now, queue=stored_name(queue), seconds=now, most=most)[1]
