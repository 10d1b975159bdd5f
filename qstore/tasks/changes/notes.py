"""The notes that flushes make of watched rows, and the net changes of a transaction.

A *watch* is one use of `Tasks.on`: a task, a model and some events. A *note* says that a flush has created, changed or
deleted one row, or has changed its primary key. A change is *muted* if it was made in `Tasks.muted`.
"""

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from sqlalchemy import Connection
from sqlalchemy.orm import InstanceState

from qstore.tasks.changes.muting import Unflushed
from qstore.tasks.changes.watch import Arguments, Key, Watch

State = InstanceState[Any]


class Note(NamedTuple):
    """`detail`: the arguments for a deleted row, or the former key of a row whose key has changed."""

    event: Literal["created", "changed", "deleted", "rekeyed"]
    key: Key
    detail: Any = None


@dataclass(slots=True)
class Update:
    """The UPDATE of one object in a running flush."""

    connection: Connection
    key: Key
    """The key of the row so far. With `eager_defaults`, the object can have its new identity before `after_update`."""
    unnoted: dict[Watch, frozenset[str]]
    """The watches that have no note of this change yet, each with the attributes whose change counts."""
    expired: set[str] = field(default_factory=set)
    """The attributes that the UPDATE has expired."""
    has_ended: bool = False
    """Whether `after_update` has run. What expires later, as by a listener, is no change."""


class RowChange(NamedTuple):
    """That a row was created or changed, and the index of the flush with its insertion or its last change."""

    flush_index: int
    event: str


class _NetChanges(NamedTuple):
    """The rows for which a watch sends calls."""

    deleted: list[tuple[int, Arguments]]
    """For each deleted row, the index of its flush and the arguments of its call."""
    written: dict[Key, RowChange]


@dataclass(slots=True)
class Flush:
    """The changes that one flush has made to watched rows."""

    notes: dict[Watch, list[Note]] = field(default_factory=dict)
    connections: dict[Watch, Connection] = field(default_factory=dict)
    before_deletion: dict[Watch, dict[Key, Arguments | None]] = field(default_factory=dict)
    """The arguments for the rows that will be deleted, read before the flush. None if a row does not meet `where`."""
    updates: dict[State, Update] = field(default_factory=dict)
    is_muted: bool = False
    """A muted flush only follows the rows of earlier flushes, whose keys it can change or delete."""
    unflushed: Unflushed | None = None
    """The changes that a block of `Tasks.muted` has left unflushed when it raised. They are muted too."""

    def __str__(self) -> str:
        return ", ".join(dict.fromkeys(watch.task.name for watch in self.with_calls()))

    def with_calls(self) -> list[Watch]:
        """Return the watches that have one of their events. The notes of the others only serve to follow the rows."""
        return [watch for watch in self.notes if any(net_changes(watch, [self]))]

    def mutes(self, state: State) -> bool:
        """Whether the insertion or deletion of an object sends no call."""
        if self.is_muted:
            return True
        return self.unflushed is not None and state in self.unflushed.added_or_deleted

    def unmuted(self, state: State, names: frozenset[str]) -> frozenset[str]:
        """Return those of an object's attributes whose change is not muted."""
        if self.is_muted:
            return frozenset()
        if self.unflushed is None:
            return names
        return names - self.unflushed.attributes(state)

    def note(self, watch: Watch, connection: Connection, note: Note) -> None:
        """Add a note for a watch. `connection`: the one that has written the row."""
        self.notes.setdefault(watch, []).append(note)
        self.connections[watch] = connection


def net_changes(watch: Watch, flushes: list[Flush]) -> _NetChanges:
    """Combine the notes of several flushes, so that each row has at most one event.

    A row that was created and then changed counts as created. One that was created and then deleted has no event.
    """
    deleted = list[tuple[int, Arguments]]()
    written = dict[Key, RowChange]()
    for index, flush in enumerate(flushes):
        for kind, given, detail in flush.notes.get(watch, ()):
            key = watch.stored_key(given)
            is_new = key in written and written[key].event == "created"
            if kind == "deleted":
                written.pop(key, None)
                if not is_new and detail is not None:
                    deleted.append((index, detail))
            elif kind == "rekeyed":
                former = watch.stored_key(detail)
                if former in written:
                    written[key] = written.pop(former)
            elif not is_new:
                written[key] = RowChange(index, kind)
    if not watch.created:
        written = {key: row for key, row in written.items() if row.event == "changed"}
    return _NetChanges(deleted, written)
