"""Transfers each queue's rows in the activity store: its attempts, totals, ended and parked calls, and its pause.

A data directory has an activity store in the file of each queue, and a database has one for each mount. So these rows
are exported as lines of their queue, without the column `queue`. The heartbeats of workers stay behind, because these
workers do not work on the target. Signals belong to no queue, and are exported with the first queue of their activity
store. The pauses of tasks are exported with each named queue, so that a task also stays paused if only one queue moves.
"""

import heapq
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, groupby
from typing import Any

from sqlalchemy import ColumnElement, TableClause, false, func, null, or_, select, true
from sqlalchemy.exc import DataError, IntegrityError, InterfaceError

from qstore import migrate
from qstore.activity.records import TASK_PAUSE
from qstore.backends.database.errors import in_one_line
from qstore.backends.dialects import sql_of
from qstore.calls.limits.keys import fitted_token
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput, short_repr
from qstore.migrate import cancelled_ids
from qstore.stores import ACTIVITY, LOCALKV
from qstore.transfer.activity_tables import ACTIVITY_TABLES, ATTEMPTS, SIGNALS, TASK_PAUSES, ActivityTable, Row
from qstore.transfer.contents import Content, Line, batches
from qstore.transfer.databases import steps_of
from qstore.transfer.statements import run

_BATCH = 200


def is_activity(line: Line) -> bool:
    """Whether a line is a row of the activity store."""
    return line.table in ACTIVITY_TABLES


@dataclass(frozen=True)
class QueueActivity:
    """The rows of an activity store that belong to one queue. `queue` and `store` are both bound to a connection."""

    queue: StoreLocation
    store: StoreLocation
    has_signals: bool = True

    @property
    def name(self) -> str:
        """The name of the queue in the column `queue` of the activity store."""
        return self.queue.queue or self.queue.store

    @cached_property
    def has_revision(self) -> bool:
        """Whether the store has the revision `activity.v1.1`."""
        return not self.store.state().lacking

    @property
    def tables(self) -> list[ActivityTable]:
        """The tables to transfer, without those that the store's revision lacks."""
        tables = list(ACTIVITY_TABLES.values())
        if not self.has_signals:
            tables.remove(SIGNALS)
        if self.queue.naming.native or self.queue.queue is None:  # such a queue has no tasks
            tables.remove(TASK_PAUSES)
        return [table for table in tables if self.has_revision or not table.is_later]

    def count(self) -> int:
        """Return the number of the queue's rows in all tables of the activity store."""
        tables = {kind: kind.at(self.store) for kind in self.tables}
        queries = (
            select(func.count()).select_from(table).where(self._owns(kind, table)) for kind, table in tables.items()
        )
        with self.store.reading() as connection:
            return sum(connection.execute(query).scalar_one() for query in queries)

    def has_calls(self) -> bool:
        """Whether the queue has a row or a value for which a target needs the revision `activity.v1.1`."""
        for kind in self.tables if self.has_revision else ():
            stored = kind.at(self.store)
            is_new = or_(true() if kind.is_later else false(), *(stored.c[name].is_not(None) for name in kind.added))
            with self.store.reading() as connection:
                if connection.execute(
                    select(true()).select_from(stored).where(self._owns(kind, stored), is_new).limit(1)
                ).first():
                    return True
        return False

    def rows(self, kind: ActivityTable) -> Generator[Row]:
        """Yield the rows of a table, in the order of its key. A column that the store lacks is None."""
        stored = kind.at(self.store)
        columns = (
            stored.c[field] if self.has_revision or field not in kind.added else null().label(field)
            for field in kind.fields
        )
        query = select(*columns).where(self._owns(kind, stored))
        query = query.order_by(*(stored.c[key_column.name] for key_column in kind.definition.primary_key))
        if steps_of(self.store.engine).can_stream_several:  # `activity_lines` merges the rows of several queues
            query = query.execution_options(yield_per=_BATCH)
        with self.store.reading() as connection, connection.execute(query) as rows:
            yield from map(dict, rows.mappings())

    def forget_calls(self, last_id: int) -> None:
        """Delete the target's rows about calls up to `last_id`, because the source's messages will get these ids."""
        for kind in (table for table in self.tables if table.is_later and table is not SIGNALS):
            stored = kind.at(self.store)
            with self.store.reading() as connection:
                connection.execute(stored.delete().where(self._owns(kind, stored), stored.c.message_id <= last_id))

    def _owns(self, kind: ActivityTable, stored: TableClause) -> ColumnElement[bool]:
        if kind is TASK_PAUSES:
            return stored.c.queue.startswith(TASK_PAUSE)
        # A native file has one queue, whose name changes with that of the file.
        return true() if self.queue.naming.native or "queue" not in stored.c else stored.c.queue == self.name


def activity_of(locations: Iterable[StoreLocation]) -> dict[str, QueueActivity]:
    """Return a `QueueActivity` for each queue that has an activity store, by the name of the queue."""
    found = ((location, location.activity()) for location in locations if location.kind.is_queue)
    return {location.name: QueueActivity(location, store) for location, store in found if store is not None}


def activity_to_read(locations: Iterable[StoreLocation], *, with_signals: bool) -> dict[str, QueueActivity]:
    """Return the result of `activity_of`, in which at most one queue of each activity store includes the signals."""
    parts = activity_of(locations)
    first = dict[object, str]()
    for name, part in parts.items():
        first.setdefault((part.store.engine, part.store.naming), name)
    return {
        name: replace(store_part, has_signals=with_signals and name in first.values())
        for name, store_part in parts.items()
    }


def has_signals(location: StoreLocation) -> bool:
    """Whether the activity store of a queue has signals."""
    for part in activity_of([location]).values():
        if part.has_revision:
            with closing(part.rows(SIGNALS)) as rows:
                return any(rows)
    return False


def activity_lines(parts: Iterable[QueueActivity]) -> Generator[Line]:
    """Yield the rows of queues. Attempts keep their order in each activity store, and are merged by their times."""
    stores: dict[object, list[QueueActivity]] = {}
    for part in parts:
        stores.setdefault((part.store.engine, part.store.naming), []).append(part)
    with ExitStack() as readers:

        def lines(part: QueueActivity, kind: ActivityTable) -> Iterator[Line]:
            return (Line(part.queue.name, kind.name, row) for row in readers.enter_context(closing(part.rows(kind))))

        by_id = [
            heapq.merge(*(lines(part, ATTEMPTS) for part in queues), key=lambda line: line.row["id"])
            for queues in stores.values()
        ]
        for line in heapq.merge(*by_id, key=lambda line: line.row["started_at"]):
            yield ATTEMPTS.line(line.store, line.row)
        for kind in ACTIVITY_TABLES.values():
            for part in chain.from_iterable(stores.values()):
                if kind is not ATTEMPTS and kind in part.tables:
                    yield from (kind.line(line.store, line.row) for line in lines(part, kind))


class ActivityWriter:
    """Adds rows to the activity stores of some queues, in the transactions to which the queues are bound.

    It first creates or upgrades an activity store that cannot take the rows. Rows that the target has already are
    skipped, so a transfer can be repeated. `contents` describes the source's stores, by name.
    """

    def __init__(self, locations: Iterable[StoreLocation], contents: Mapping[str, Content]) -> None:
        locations = list(locations)
        upgrade_activity_stores(locations, contents)
        parts = activity_of(locations)
        for name, part in parts.items():
            part.forget_calls(contents[name].last_id)
            gets_keys = any(
                location.store == LOCALKV.name and location.mount == part.queue.mount for location in locations
            )
            if not gets_keys:  # otherwise, the keys of the target are those of the source
                with part.queue.reading() as connection:
                    cancelled_ids.forget(connection, part.queue.mount, part.name, up_to=contents[name].last_id)

        self._parts = {name: part for name, part in parts.items() if contents[name].activity}
        """The queues that get rows, by name."""
        self._stores = {name: (part.store.engine, part.store.naming) for name, part in self._parts.items()}
        """The engine and naming of each queue's activity store. Several queues can share one store."""
        self._last_ids: dict[object, int] = {}
        """The highest id of an attempt in each activity store."""
        for name, part in self._parts.items():
            self._last_ids[self._stores[name]] = _lock(part)

        self._present: dict[tuple[str, str], dict[object, int]] = {}
        """For each queue and table: the key of each row that the target has, and the attempts that the row counts."""
        self._written: dict[tuple[str, str], set[int]] = {}
        """For each queue and table: the hashes of the rows that were written, for `finish`."""
        self._left_out: set[str] = set()
        """The paused tasks, if the target cannot have tasks."""
        task_pauses: dict[object, dict[object, int]] = {}  # the queues of one activity store share these rows
        for name, part in self._parts.items():
            for kind in part.tables:
                present: dict[object, int] = {kind.key(row): _attempts_in(row) for row in part.rows(kind)}
                if kind is TASK_PAUSES:
                    present = task_pauses.setdefault(self._stores[name], present)
                self._present[name, kind.name] = present
                self._written[name, kind.name] = set()

    def write(self, lines: Iterable[Line]) -> None:
        """Write lines of the activity store. InvalidInput if one of them cannot be stored."""
        for name, group in groupby(lines, lambda line: line.table):
            for batch in batches(group, _BATCH):
                try:
                    self._write_batch(ACTIVITY_TABLES[name], batch)
                except (DataError, IntegrityError, InterfaceError, OverflowError, UnicodeError) as error:
                    reason = f"cannot store a row from {batch[0]} to {batch[-1]}: {in_one_line(error)}"
                    raise InvalidInput("source", reason) from error

    def _write_batch(self, kind: ActivityTable, batch: list[Line]) -> None:
        rows: dict[object, tuple[StoreLocation, list[Row]]] = {}
        for line in batch:
            part = self._parts.get(line.store)
            is_later = kind.is_later or any(line.row.get(name) is not None for name in kind.added)
            if part is None or (is_later and not part.has_revision):
                raise InvalidInput("source", f"found the row {line}, but the first line counts none of its kind")
            if kind not in part.tables:  # the pause of a task would pause the queue of a native file
                self._left_out.add(line.row["queue"].removeprefix(TASK_PAUSE))
                continue
            store = self._stores[line.store]
            row = kind.checked(line)
            if kind.definition.name == "starts":
                row["token"] = fitted_token(row["token"], sql_of(part.store.engine.dialect).longest_token)
            present = self._present[line.store, kind.name].get(kind.key(row))
            if present is not None and present >= _attempts_in(row):
                continue
            if present is not None:
                _delete(part, kind, row)
            if kind is ATTEMPTS:  # an id changes only if it is not above all earlier ones
                row["id"] = self._last_ids[store] = max(row["id"], self._last_ids[store] + 1)
            else:
                self._present[line.store, kind.name][kind.key(row)] = _attempts_in(row)
            values = {name: value for name, value in row.items() if part.has_revision or name not in kind.added}
            owner = {} if kind in (SIGNALS, TASK_PAUSES) else {"queue": part.name}
            rows.setdefault(store, (part.store, []))[1].append(values | owner)
            self._written[line.store, kind.name].add(hash(frozenset(row.items())))
        for location, added in rows.values():
            with location.reading() as connection:
                connection.execute(kind.at(location).insert(), added)

    def warnings(self) -> list[str]:
        """Return a sentence for each pause that the target has not got."""
        return [
            f"The pause of the task {short_repr(task)} is left out, because a data directory or a file with one store"
            " has no tasks. Pause the task again when you copy its queue into an application's database."
            for task in sorted(self._left_out)
        ]

    def finish(self) -> None:
        """Compare the stored rows with the written ones, and let new attempts get higher ids."""
        for (name, kind), written in self._written.items():
            stored = (hash(frozenset(row.items())) for row in self._parts[name].rows(ACTIVITY_TABLES[kind]))
            if written and written.difference(stored):
                raise InvalidInput("source", f"the target cannot store all rows of {name} {kind} unchanged")
        for name, part in self._parts.items():
            if part.store.engine.name == "postgresql" and (last_id := self._last_ids[self._stores[name]]):
                sequence = "pg_get_serial_sequence('{attempts}', 'id')"
                run(part.store, f"SELECT setval({sequence}, greatest(nextval({sequence}) - 1, {last_id}))")


def upgrade_activity_stores(locations: Iterable[StoreLocation], contents: Mapping[str, Content]) -> None:
    """Create or upgrade each activity store that cannot take the rows of its queue."""
    for location in locations:
        content = contents[location.name]
        if not content.activity:
            continue
        store = location.activity()
        if store is None or (content.calls and store.state().lacking):
            migrate.upgrade(location.bind, naming=location.mount, stores=(ACTIVITY.name,))


def _attempts_in(row: Mapping[str, Any]) -> int:
    """Return how many attempts a row of `totals` counts, or 0 for a row of another table.

    Of two totals for the same minute, the one with more attempts is kept.
    """
    return int(row.get("succeeded", 0) + row.get("failed", 0))


def _delete(part: QueueActivity, kind: ActivityTable, row: Row) -> None:
    stored = kind.at(part.store)
    same = (stored.c[name] == row[name] for name in kind.identity)
    with part.store.reading() as connection:
        connection.execute(stored.delete().where(stored.c.queue == part.name, *same))


def _lock(part: QueueActivity) -> int:
    """Lock out other writers, as the transaction does by itself on SQLite. Returns the highest id of an attempt."""
    if part.store.engine.name == "postgresql":
        tables = ", ".join(f"{{{table.definition.name}}}" for table in part.tables)
        run(part.store, f"LOCK TABLE {tables} IN EXCLUSIVE MODE")
    return int(run(part.store, "SELECT coalesce(max(id), 0) FROM {attempts}").scalar_one())
