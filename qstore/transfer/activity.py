"""Moves what the activity store knows about a queue: its attempts, its totals and its pause.

A data directory has an activity store in the file of each queue, and a database has one for each mount. So these rows
travel as lines of their queue, without the column `queue`. The presence of workers stays behind: they do not work on
the target.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from itertools import groupby
from typing import Any

from sqlalchemy import ColumnElement, CursorResult, TableClause, column, func, select, table, text, true
from sqlalchemy.exc import DataError, IntegrityError, InterfaceError
from sqlalchemy.orm import DeclarativeBase

from qstore import migrate
from qstore.backends.database.errors import in_one_line
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput, short_repr
from qstore.models import ActivityAttempt, ActivityPause, ActivityTotal
from qstore.stores import ACTIVITY
from qstore.transfer.contents import Line, batches

_BATCH = 200

Row = dict[str, Any]


@dataclass(frozen=True)
class ActivityTable:
    """A table of the activity store whose rows belong to queues."""

    mapped: type[DeclarativeBase]
    identity: tuple[str, ...]
    """The columns by which a target recognizes a row of a queue that it has already."""
    times: tuple[str, ...]

    @property
    def name(self) -> str:
        """The name in the lines of a queue."""
        return f"{ACTIVITY.name}_{self.mapped.__tablename__}"

    @cached_property
    def fields(self) -> dict[str, Any]:
        """The columns of a line, by name."""
        return {each.name: each for each in self.mapped.__mapper__.columns if each.name != "queue"}

    def at(self, store: StoreLocation) -> TableClause:
        """The table in an activity store."""
        columns = (column(each.name, each.type) for each in self.mapped.__mapper__.columns)
        return table(store.naming.name(store.store, self.mapped.__tablename__), *columns, schema=store.naming.schema)

    def key(self, row: Row) -> tuple[Any, ...]:
        """The values of `identity`."""
        return tuple(row[name] for name in self.identity)

    def checked(self, line: Line) -> Row:
        """Return the values of a line, with its times in UTC. InvalidInput if one does not fit its column."""
        row = dict(line.row)
        for name, value in line.row.items():
            expected = datetime if name in self.times else self.fields[name].type.python_type
            try:
                if expected is datetime and type(value) is str:
                    row[name] = _in_utc(datetime.fromisoformat(value))
                elif expected is float and type(value) is int:  # jq writes 1.0 as 1
                    row[name] = float(value)
            except (ValueError, OverflowError):
                pass  # the value keeps its type, and is refused below
            if type(row[name]) is not expected and not (value is None and self.fields[name].nullable):
                found = f"expected {expected.__name__} in {name}, found {short_repr(value)}"
                raise InvalidInput("source", f"cannot store the row {line}: {found}")
        return row


ATTEMPTS = ActivityTable(ActivityAttempt, ("message_id", "attempt", "started_at", "outcome"), ("started_at",))
TOTALS = ActivityTable(ActivityTotal, ("minute", "kind"), ("minute",))
PAUSES = ActivityTable(ActivityPause, (), ("paused_at",))

ACTIVITY_TABLES = {each.name: each for each in (ATTEMPTS, TOTALS, PAUSES)}
"""The tables that are moved, by their names in lines."""


def is_activity(line: Line) -> bool:
    """Whether a line is a row of the activity store."""
    return line.table in ACTIVITY_TABLES


@dataclass(frozen=True, slots=True)
class QueueActivity:
    """The part of an activity store that belongs to one queue. Both locations are bound to a connection."""

    queue: StoreLocation
    store: StoreLocation

    @property
    def name(self) -> str:
        """The value of the column `queue`."""
        return self.queue.queue or self.queue.store

    def count(self) -> int:
        """The number of rows."""
        tables = (each.at(self.store) for each in ACTIVITY_TABLES.values())
        queries = (select(func.count()).select_from(each).where(self._owns(each)) for each in tables)
        with self.store.reading() as connection:
            return sum(connection.execute(query).scalar_one() for query in queries)

    def rows(self, kind: ActivityTable) -> Generator[Row, None, None]:
        """Yield the rows of a table, in the order of its key."""
        stored = kind.at(self.store)
        query = select(*(stored.c[name] for name in kind.fields)).where(self._owns(stored))
        query = query.order_by(*(stored.c[each.name] for each in kind.mapped.__mapper__.primary_key))
        with self.store.reading() as connection, connection.execute(query.execution_options(yield_per=_BATCH)) as rows:
            yield from map(dict, rows.mappings())

    def _owns(self, stored: TableClause) -> ColumnElement[bool]:
        # A native file has one queue, whose name changes with that of the file.
        return true() if self.queue.naming.native else stored.c.queue == self.name


def _in_utc(time: datetime) -> datetime:
    return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)


def activity_of(places: Iterable[StoreLocation]) -> dict[str, QueueActivity]:
    """Return the parts of those queues that have an activity store, by the name of the queue."""
    found = ((place, place.activity()) for place in places if place.kind.is_queue)
    return {place.name: QueueActivity(place, store) for place, store in found if store is not None}


def activity_lines(parts: Iterable[QueueActivity]) -> Generator[Line, None, None]:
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
            yield _with_times_as_text(line)
        for kind in (TOTALS, PAUSES):
            for queues in stores.values():
                for part in queues:
                    yield from map(_with_times_as_text, lines(part, kind))


def _with_times_as_text(line: Line) -> Line:
    times = {name: line.row[name].isoformat(timespec="microseconds") for name in ACTIVITY_TABLES[line.table].times}
    return line._replace(row=line.row | times)


class ActivityWriter:
    """Adds rows to the activity stores of some queues, in the transactions to which the queues are bound.

    It creates the stores that are missing. Rows that a target has already are skipped, so a move can be repeated.
    """

    def __init__(self, queues: Iterable[StoreLocation]) -> None:
        queues = list(queues)
        for queue in queues:
            if queue.activity() is None:
                migrate.upgrade(queue.bind, naming=queue.mount, stores=(ACTIVITY.name,))
        self._parts = activity_of(queues)
        self._stores = {name: (part.store.engine, part.store.naming) for name, part in self._parts.items()}
        self._last_ids = {self._stores[name]: _lock(part.store) for name, part in self._parts.items()}
        self._present = {
            (name, kind.name): {kind.key(row): _attempts_in(row) for row in part.rows(kind)}
            for name, part in self._parts.items()
            for kind in ACTIVITY_TABLES.values()
        }
        self._written: dict[tuple[str, str], set[int]] = {each: set() for each in self._present}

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
            if line.store not in self._parts:
                raise InvalidInput("source", f"found the row {line}, but the first line counts none of its kind")
            part, store, row = self._parts[line.store], self._stores[line.store], kind.checked(line)
            present = self._present[line.store, kind.name].get(kind.key(row))
            if present is not None and present >= _attempts_in(row):
                continue
            if present is not None:
                _delete(part, kind, row)
            if kind is ATTEMPTS:  # an id changes only if it is not above all earlier ones
                row["id"] = self._last_ids[store] = max(row["id"], self._last_ids[store] + 1)
            else:
                self._present[line.store, kind.name][kind.key(row)] = _attempts_in(row)
            rows.setdefault(store, (part.store, []))[1].append({**row, "queue": part.name})
            self._written[line.store, kind.name].add(hash(frozenset(row.items())))
        for location, values in rows.values():
            with location.reading() as connection:
                connection.execute(kind.at(location).insert(), values)

    def finish(self) -> None:
        """Compare the stored rows with the written ones, and let new attempts get higher ids."""
        for (name, kind), written in self._written.items():
            stored = (hash(frozenset(row.items())) for row in self._parts[name].rows(ACTIVITY_TABLES[kind]))
            if written and written.difference(stored):
                raise InvalidInput("source", f"the target cannot store all rows of {name} {kind} unchanged")
        for name, part in self._parts.items():
            if part.store.engine.name == "postgresql" and (last_id := self._last_ids[self._stores[name]]):
                sequence = "pg_get_serial_sequence('{attempts}', 'id')"
                _execute(part.store, f"SELECT setval({sequence}, greatest(nextval({sequence}) - 1, {last_id}))")


def _attempts_in(row: Mapping[str, Any]) -> int:
    """Of two totals for the same minute, the one that has counted more attempts stays. 0 for the other tables."""
    return int(row.get("succeeded", 0) + row.get("failed", 0))


def _delete(part: QueueActivity, kind: ActivityTable, row: Row) -> None:
    stored = kind.at(part.store)
    same = (stored.c[name] == row[name] for name in kind.identity)
    with part.store.reading() as connection:
        connection.execute(stored.delete().where(stored.c.queue == part.name, *same))


def _lock(store: StoreLocation) -> int:
    """Lock out other writers, as the transaction does by itself on SQLite. Returns the highest id of an attempt."""
    if store.engine.name == "postgresql":
        _execute(store, "LOCK TABLE {attempts}, {totals}, {pauses} IN EXCLUSIVE MODE")
    return int(_execute(store, "SELECT coalesce(max(id), 0) FROM {attempts}").scalar_one())


def _execute(store: StoreLocation, statement: str) -> CursorResult[Any]:
    with store.reading() as connection:
        return connection.execute(text(store.naming.of(store.store).render(statement)))
