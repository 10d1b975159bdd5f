"""The starts of calls that have a limit. A row stays while it holds a place, and while a rate counts it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from qstore.calls.table import Table

_KEY = "key = CAST(:key AS text)"

_LOCK = """
    SELECT pg_advisory_xact_lock(hashtextextended(CAST(:key AS text), CAST(CAST('{starts}' AS regclass) AS bigint)))"""

_ADD = """
    INSERT INTO {starts} (key, token, queue, message_id, has_place, started_at, kept_until)
    SELECT CAST(:key AS text), CAST(:token AS text), CAST(:queue AS text), CAST(:id AS bigint),
           CAST(:has_place AS boolean), t.now, t.now + CAST(:period AS double precision)
      FROM (SELECT <now> AS now) AS t"""

_RECENT = f"""
    SELECT count(*), min(started_at) + CAST(:period AS double precision) - <now> FROM {{starts}}
     WHERE {_KEY} AND started_at > <now> - CAST(:period AS double precision)"""

_PLACES = "SELECT key, token, queue, message_id FROM {starts} WHERE has_place = TRUE"

_IS_OVER = "has_place = FALSE AND kept_until <= <now>"


class Place(NamedTuple):
    """The place of a call that has started. `token`: tells the deliveries of one message apart."""

    key: str
    token: str
    queue: str
    id: int


class Starts(Table):
    """The table `starts`."""

    name = "starts"

    def lock(self, key: str) -> None:
        """Let others wait before they count the starts of a key, until the transaction ends."""
        if self._activity._sql.is_server:
            self._returning(_LOCK, key=key)

    def add(self, place: Place, *, has_place: bool, period: float) -> None:
        """Note that a call starts now. `period`: seconds for which a rate counts it."""
        self._change(_ADD, **place._asdict(), has_place=has_place, period=period)

    def places(self, key: str | None = None) -> list[Place]:
        """Return the places that are taken, of one key or of all."""
        rows = self._read(_PLACES) if key is None else self._read(f"{_PLACES} AND {_KEY}", key=key)
        return [Place(*row) for row in rows]

    def recent(self, key: str, period: float) -> tuple[int, float]:
        """Return the number of starts in the last seconds, and in how many seconds the first no longer counts."""
        [(count, ends_in)] = self._read(_RECENT, key=key, period=period)
        return count, ends_in or 0.0

    def free(self, places: Sequence[Place]) -> None:
        """Give up places. A row that no rate counts is deleted."""
        for key, token, *_ in places:
            of_place = f"{_KEY} AND token = CAST(:token AS text)"
            if not self._change(
                f"DELETE FROM {{starts}} WHERE {of_place} AND kept_until <= started_at", key=key, token=token
            ):
                self._change(f"UPDATE {{starts}} SET has_place = FALSE WHERE {of_place}", key=key, token=token)

    def delete_old(self) -> None:
        """Delete the rows that no longer count."""
        rows = f"SELECT <row id> FROM {{starts}} WHERE {_IS_OVER} <skip locked>"
        self._change(f"DELETE FROM {{starts}} WHERE <row id> <in> ({rows})")
