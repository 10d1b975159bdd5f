"""The tables of the activity store that are transferred, and the conversion between their rows and export lines."""

from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Any

from sqlalchemy import Column, DateTime, Table, TableClause, Text, column, table
from sqlalchemy.orm import DeclarativeBase

from qstore.activity.models import UtcDateTime
from qstore.common.clock import utc
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput, short_repr
from qstore.formats.activity import V1_1
from qstore.models import ActivityAttempt, ActivityPause, ActivityTotal
from qstore.stores import ACTIVITY
from qstore.transfer.contents import Line

Row = dict[str, Any]


@dataclass(frozen=True)
class ActivityTable:
    """A table of the activity store that copy, export and import transfer."""

    definition: Table
    identity: tuple[str, ...]
    """The columns that identify a row within its queue, so that a row which the target has already is skipped."""
    line_name: str | None = None
    """Set for rows whose column `queue` names no queue, and so is one of their `fields`. It names their lines."""

    @property
    def name(self) -> str:
        """The name of the table in export lines, such as `activity_attempts`."""
        return f"{ACTIVITY.name}_{self.line_name or self.definition.name}"

    @property
    def is_later(self) -> bool:
        """Whether only a store with the revision `activity.v1.1` has the table."""
        return self.definition in V1_1.tables

    @cached_property
    def added(self) -> dict[str, Column[Any]]:
        """The columns that `activity.v1.1` adds. The lines of earlier releases can lack them."""
        return {field.name: field for name, field in V1_1.columns if name == self.definition.name}

    @cached_property
    def fields(self) -> dict[str, Column[Any]]:
        """The columns of a line, by name."""
        columns = {field.name: field for field in self.definition.columns}
        if self.line_name is None:
            columns.pop("queue", None)
        return columns | self.added

    @cached_property
    def times(self) -> set[str]:
        """The columns with times."""
        return {name for name, field in self.fields.items() if isinstance(field.type, (DateTime, UtcDateTime))}

    def at(self, store: StoreLocation) -> TableClause:
        """Return the table with its name and schema in one activity store, for statements."""
        columns = (
            column(name, UtcDateTime() if name in self.times else field.type) for name, field in self.fields.items()
        )
        name = store.naming.name(store.store, self.definition.name)
        queue = [column("queue", Text)] if "queue" in self.definition.columns and "queue" not in self.fields else []
        return table(name, *queue, *columns, schema=store.naming.schema)

    def key(self, row: Row) -> tuple[Any, ...]:
        """Return a row's values in the columns of `identity`."""
        return tuple(row[name] for name in self.identity)

    def line(self, queue: str, row: Row) -> Line:
        """Return a row as a line, with its times as text."""
        times = {name: row[name].isoformat(timespec="microseconds") for name in self.times if row[name] is not None}
        return Line(queue, self.name, row | times)

    def checked(self, line: Line) -> Row:
        """Return the values of a line, with its times in UTC. InvalidInput if one does not fit its column."""
        row = dict.fromkeys(self.added) | line.row
        for name, value in line.row.items():
            expected = datetime if name in self.times else self.fields[name].type.python_type
            try:
                if expected is datetime and type(value) is str:
                    row[name] = utc(datetime.fromisoformat(value))
                elif expected is float and type(value) is int:  # jq writes 1.0 as 1
                    row[name] = float(value)
            except ValueError, OverflowError:
                pass  # the value keeps its type, and is refused below
            if type(row[name]) is not expected and not (value is None and self.fields[name].nullable):
                found = f"expected {expected.__name__} in {name}, found {short_repr(value)}"
                raise InvalidInput("source", f"cannot store the row {line}: {found}")
        return row


def _mapped(mapped: type[DeclarativeBase], *identity: str) -> ActivityTable:
    return ActivityTable(mapped.metadata.tables[mapped.__tablename__], identity)


def _later(definition: Table) -> ActivityTable:
    return ActivityTable(definition, tuple(field.name for field in definition.primary_key if field.name != "queue"))


ATTEMPTS = _mapped(ActivityAttempt, "message_id", "attempt", "started_at", "outcome")

PAUSES = _mapped(ActivityPause)
TASK_PAUSES = ActivityTable(PAUSES.definition, ("queue",), line_name="paused_tasks")

ACTIVITY_TABLES = {
    activity_table.name: activity_table
    for activity_table in (
        ATTEMPTS,
        _mapped(ActivityTotal, "minute", "kind"),
        PAUSES,
        TASK_PAUSES,
        *map(_later, V1_1.tables),
    )
}
"""The tables that are transferred, by their names in export lines."""

CALLS = ACTIVITY_TABLES["activity_calls"]
PARKED = ACTIVITY_TABLES["activity_parked"]
SIGNALS = ACTIVITY_TABLES["activity_signals"]
