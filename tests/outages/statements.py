"""The kinds of outage, the statements that each kind can hit, and the choice of the statement that fails.

A statement is chosen by its place and position, and never by its text. A commit and the checkout of a connection from
the pool count as statements.
"""

import re
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import StrEnum
from typing import NamedTuple


class Kind(StrEnum):
    LOST_CONNECTION = "lost_connection"
    UNANSWERED_COMMIT = "unanswered_commit"
    """The commit takes effect, and the connection is lost before the answer."""
    REFUSED = "refused"
    TOO_MANY_CONNECTIONS = "too_many_connections"
    POOL_TIMEOUT = "pool_timeout"
    LOCK_TIMEOUT = "lock_timeout"
    READ_ONLY = "read_only"
    FULL_DISK = "full_disk"
    OUT_OF_MEMORY = "out_of_memory"
    CANCELLED = "cancelled"
    DEADLOCK = "deadlock"


KINDS_ON_SQLITE = (Kind.POOL_TIMEOUT, Kind.LOCK_TIMEOUT, Kind.READ_ONLY, Kind.FULL_DISK)

CHECKOUT = "CHECKOUT"
COMMIT = "COMMIT"
OWN_TABLE = "app_rows"
"""The only table of the application."""

_WRITE = re.compile(r"\b(INSERT|UPDATE|DELETE|REPLACE)\b|^BEGIN IMMEDIATE")
_CONTROL = re.compile(r"SAVEPOINT|RELEASE|ROLLBACK|PRAGMA|BEGIN$|SET |SHOW |LISTEN|UNLISTEN|COMMIT", re.IGNORECASE)

_part = ContextVar("part", default="worker")
_is_in_own_sql = ContextVar("is_in_own_sql", default=False)


def kinds_on(database: str) -> tuple[Kind, ...]:
    return KINDS_ON_SQLITE if database == "sqlite" else tuple(Kind)


class Statement(NamedTuple):
    sql: str
    earlier_writes: tuple[str, ...] = ()
    """The writes of its transaction so far."""

    @property
    def writes(self) -> bool:
        """Whether the statement writes, or takes the locks for a write."""
        return _WRITE.search(self.sql) is not None

    @property
    def is_own(self) -> bool:
        """Whether this is the application's own SQL, begins a transaction for that SQL, or commits its writes."""
        if self.sql == COMMIT:
            return any(OWN_TABLE in write for write in self.earlier_writes)
        if self.sql.startswith((CHECKOUT, "BEGIN")):
            return _is_in_own_sql.get()
        return OWN_TABLE in self.sql

    def possible_kinds(self, database: str) -> set[Kind]:
        if self.sql == CHECKOUT:
            return {Kind.POOL_TIMEOUT, Kind.REFUSED, Kind.TOO_MANY_CONNECTIONS}.intersection(kinds_on(database))
        return self._kinds_on_sqlite() if database == "sqlite" else self._kinds_on_server()

    def _kinds_on_sqlite(self) -> set[Kind]:
        kinds = set()
        if self.writes and not self.earlier_writes:  # afterwards, the transaction has the write lock
            kinds |= {Kind.LOCK_TIMEOUT, Kind.READ_ONLY}
        changes_rows = self.writes and not self.sql.startswith("BEGIN")
        commits_write = self.sql == COMMIT and self.earlier_writes
        if changes_rows or commits_write:
            kinds.add(Kind.FULL_DISK)
        return kinds

    def _kinds_on_server(self) -> set[Kind]:
        kinds = {Kind.LOST_CONNECTION}
        if self.sql == COMMIT and self.earlier_writes:
            kinds.add(Kind.UNANSWERED_COMMIT)
        if _CONTROL.match(self.sql):
            return kinds
        kinds.add(Kind.OUT_OF_MEMORY)
        if not self.is_own:  # a statement of the application can be cancelled because it is too slow: that is no outage
            kinds.add(Kind.CANCELLED)
        if self.is_own or "qstore_" in self.sql:
            kinds.add(Kind.LOCK_TIMEOUT)
        if self.writes:
            kinds |= {Kind.READ_ONLY, Kind.FULL_DISK, Kind.DEADLOCK}
        return kinds


class Place(NamedTuple):
    """Where a statement comes from."""

    part: str
    """The part of the task, as `part` names it, or `worker` outside of the task's function."""
    is_own: bool

    def __str__(self) -> str:
        return f"{'own_sql' if self.is_own else 'qstore'}_in_{self.part}"


def own_sql_in(part: str) -> Place:
    return Place(part, is_own=True)


def qstore_in(part: str) -> Place:
    return Place(part, is_own=False)


@contextmanager
def part(name: str) -> Iterator[None]:
    """Name a part of a task, so that an outage can hit the statements of this part."""
    token = _part.set(name)
    try:
        yield
    finally:
        _part.reset(token)


@contextmanager
def own_sql() -> Iterator[None]:
    """Let a checkout and a `BEGIN` in a block count as the application's, whose statement raises their errors."""
    token = _is_in_own_sql.set(True)
    try:
        yield
    finally:
        _is_in_own_sql.reset(token)


class Outage(NamedTuple):
    kind: Kind
    place: Place
    position: int = 1
    """Which statement fails, among those in the place that this kind can hit. The first one has the number 1."""

    def __str__(self) -> str:
        return f"{self.kind}-{self.place}-{self.position}"


class Plan:
    """Says which statement of a call fails. Without an outage, it only notes what could fail."""

    def __init__(self, database: str, outage: Outage | None = None) -> None:
        self._database = database
        self.outage = outage
        self._lock = threading.Lock()
        self._seen = Counter[tuple[Kind, Place]]()
        self.failed_statement: str | None = None

    def outage_at(self, statement: Statement) -> Kind | None:
        """Count a statement that is about to run. Returns the kind of outage if the statement has to fail."""
        place = Place(_part.get(), statement.is_own)
        found = None
        with self._lock:
            for kind in statement.possible_kinds(self._database):
                self._seen[kind, place] += 1
                if self.outage == Outage(kind, place, self._seen[kind, place]):
                    self.failed_statement = statement.sql
                    found = kind
        return found

    def possible_outages(self, kind: Kind) -> list[Outage]:
        """Return an outage for each statement so far that a kind can hit."""
        counts = {place: count for (seen_kind, place), count in self._seen.items() if seen_kind is kind}
        return [Outage(kind, place, index + 1) for place, count in counts.items() for index in range(count)]
