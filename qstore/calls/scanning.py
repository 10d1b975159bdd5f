"""Reads all unfinished and dead calls of a mount, in pages, without a write or a lock.

On an engine, each page has a transaction of its own, so that a long scan holds up neither vacuum nor a checkpoint.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Executable, inspect, select

from qstore.backends.binds import Bind
from qstore.backends.database.errors import display_name
from qstore.calls.batches import by_size, read_calls
from qstore.calls.locations import MountedLocation, connected, rows_in
from qstore.calls.rows import Part, table
from qstore.calls.stored import StoredCall
from qstore.common.clock import Clock
from qstore.errors import FormatError
from qstore.formats.naming import Naming
from qstore.mounting.queue_names import stores_in_tables
from qstore.orm.call_functions import size_of
from qstore.stores import ACTIVITY, LOCALKV

PAGE = 1000


@dataclass(frozen=True, slots=True)
class Page:
    """Some calls of one queue."""

    calls: list[StoredCall]
    are_dead: bool
    begun: set[int]
    """The ids of the calls that have begun a step, a sleep or a wait."""
    awaited_queues: dict[int, list[str]]
    """By the id of each call that waits for other calls, the queues of those calls."""
    now: float

    def has_expired(self, call: StoredCall) -> bool:
        """Whether a worker would end a call without decoding it."""
        is_late = call.deadline is not None and self.now > call.deadline
        return is_late and call.id not in self.begun


class MountScan:
    """The tables that a mount has in a database. FormatError if it has none."""

    def __init__(self, bind: Bind, mount: Naming, clock: Clock | None) -> None:
        self._bind = bind
        self._mount = mount
        self._clock = clock
        # A new table for each page would fill the engine's cache of compiled statements.
        self._steps = table(mount, ACTIVITY.name, "steps", "queue", "message_id")
        self._parked = table(mount, ACTIVITY.name, "parked", "queue", "message_id", "calls")
        with connected(MountedLocation(LOCALKV.name, LOCALKV.name, mount, mount, bind)) as connection:
            schema = mount.translated(connection.get_execution_options()).schema
            tables = inspect(connection).get_table_names(schema=schema)
            database = display_name(connection.engine)
        self.schema = schema
        """The schema that is read, unless the connection decides."""
        self._tables = {name.lower() for name in tables}  # MySQL can fold the case
        self._stores = stores_in_tables(tables, mount)
        if not self._stores:
            where = "" if schema is None else f" in the schema {schema!r}"
            raise FormatError(
                "the tasks have no tables here. Check that this is the right database, and that it was migrated",
                found=f"no store with the prefix {mount.prefix!r}{where}",
                supported=LOCALKV.format.marker,
                target=database,
            )

    def has_table(self, naming: Naming, store: str, name: str) -> bool:
        """Whether the database has a table of a store."""
        return naming.name(store, name).lower() in self._tables

    def undeclared_queues(self) -> list[MountedLocation]:
        """Return the named queues that have tables in the database, but not in the application's metadata."""
        return [
            self.queue(listed.queue, listed.store)
            for listed in self._stores
            if listed.queue is not None and listed.store not in listed.naming.mounted_stores()
        ]

    def queue(self, name: str, store: str) -> MountedLocation:
        """Return a named queue of the mount."""
        return MountedLocation(name, store, self._mount.for_queue(name), self._mount, self._bind)

    def pages(self, queue: MountedLocation) -> Iterator[Page]:
        """Yield the unfinished calls of a queue, and then its dead calls. A queue without tables has none."""
        if not self.has_table(queue.naming, queue.store, "messages"):
            return
        rows = rows_in(queue, self._clock)
        [(now,)] = _read(queue, select(rows.now))
        messages, dead_letters, *_ = rows.parts
        for part in (messages, dead_letters):
            for calls in _calls_in(queue, part):
                begun = self._begun_among(queue, calls)
                may_wait = [call.id for call in calls if call.has_dependencies or call.id in begun]
                yield Page(calls, part is dead_letters, begun, self._awaited_queues(queue, may_wait), now)

    def _awaited_queues(self, queue: MountedLocation, ids: list[int]) -> dict[int, list[str]]:
        if not ids or not self.has_table(self._mount, ACTIVITY.name, "parked"):
            return {}
        parked = self._parked.c
        is_in_page = parked.queue == queue.name, parked.message_id.between(min(ids), max(ids))
        query = select(parked.message_id, parked.calls).where(*is_in_page, parked.calls.is_not(None))
        return {id: list(json.loads(calls)) for id, calls in _read(queue, query)}

    def _begun_among(self, queue: MountedLocation, calls: list[StoredCall]) -> set[int]:
        if not calls or not self.has_table(self._mount, ACTIVITY.name, "steps"):
            return set()
        ids = {call.id for call in calls}
        steps = self._steps.c
        query = select(steps.message_id).where(steps.queue == queue.name, steps.message_id.between(min(ids), max(ids)))
        return ids & {id for (id,) in _read(queue, query.distinct())}


def _calls_in(queue: MountedLocation, part: Part) -> Iterator[list[StoredCall]]:
    """Yield the calls in one table, page by page. Placeholders and other messages without a `kind` are no calls."""
    # As a condition, `is_shown` could make PostgreSQL sort the whole table for each page.
    first_page = select(part.id, size_of(part.json), *part.is_shown).order_by(part.id).limit(PAGE)
    query = first_page
    while True:
        rows = _read(queue, query)
        sizes = {id: size for id, size, *is_shown in rows if all(is_shown)}
        for ids in by_size(list(sizes), sizes):
            yield read_calls(queue, part, ids)
        if len(rows) < PAGE:
            return
        last_id = rows[-1][0]
        query = first_page.where(part.id > last_id)


def _read(queue: MountedLocation, query: Executable) -> Sequence[Any]:
    with connected(queue) as connection:
        return connection.execute(query).all()
