"""A store that a view reads, and its current time."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from sqlalchemy import Connection

from qstore.backends.database.dialects import has_one_writer
from qstore.clock import Clock, milliseconds
from qstore.discovery import StoreLocation
from qstore.explore import states


@dataclass(frozen=True, slots=True)
class Reader:
    """A store that a view reads, and an optional clock for tests."""

    place: StoreLocation
    clock: Clock | None = field(default=None, repr=False)
    conditions: tuple[str, ...] = ()
    """SQL conditions. Data frames and `View.peek` contain only the rows that meet all of them."""
    values: Mapping[str, object] = field(default_factory=dict, compare=False)
    """The parameters of the conditions."""

    def now(self, connection: Connection) -> float:
        """Return epoch seconds. By default, this is the time of this machine, or on PostgreSQL that of the server."""
        if self.clock is not None:
            return self.clock()
        if has_one_writer(connection.dialect):
            return time.time()
        return float(connection.exec_driver_sql("SELECT date_part('epoch', clock_timestamp())").scalar_one())

    def times(self, now: float) -> dict[str, float]:
        """Return the values of `:now` and `:now_microseconds`."""
        return {"now": self.to_store_time(now), "now_microseconds": int(now * 1_000_000)}

    def completed(self, sql: str) -> str:
        """Adapt the state of the queue's messages in a statement to what this store records."""
        if states.knowing(sql, None) == sql:
            return sql
        given_back = states.GIVEN_BACK[self.place.engine.name]
        return states.knowing(sql, given_back if self.place.has_extra(given_back.stored_in) else None)

    def to_store_time(self, now: float) -> float:
        """Convert a time to the unit of the store: seconds in the transport, whole milliseconds in the others."""
        return now if self.place.kind.in_seconds else milliseconds(now)
