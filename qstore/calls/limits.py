"""Concurrency limits and rate limits: counts the starts of each key, and lets its oldest calls start first.

A row of `starts` stays while it holds a place, and while a rate counts it. Each decision is made under the key's lock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from qstore.calls.parking import IS_ASLEEP, Parked, ParkedCall
from qstore.calls.stored import CallId
from qstore.calls.stores import OF_CALLS, CallStores, Table, by_queue, in_batches

MOST = 1_000_000
"""The highest number in a limit."""

TURN = 30
"""Seconds for which a call that was woken keeps its turn. Its queue can be paused, or have no worker."""

_KEY = "key = CAST(:key AS text)"

_LOCK = """
    SELECT pg_advisory_xact_lock(hashtextextended(CAST(:key AS text), CAST(CAST('{starts}' AS regclass) AS bigint)))"""

_ADD = """
    INSERT INTO {starts} (key, token, queue, message_id, has_place, started_at, kept_until)
    SELECT CAST(:key AS text), CAST(:token AS text), CAST(:queue AS text), CAST(:id AS bigint),
           CAST(:has_place AS boolean), t.now, t.now + CAST(:period AS double precision)
      FROM (SELECT <now> AS now) AS t"""

_RECENT = f"SELECT count(*) FROM {{starts}} WHERE {_KEY} AND started_at > <now> - CAST(:period AS double precision)"

_PLACES = "SELECT key, token, queue, message_id FROM {starts} WHERE has_place = TRUE"

_HAS_TURN = f"reason = 'limit' AND until > <now> - {TURN}"

_STARTS_OF_KEY = "FROM {starts} AS s WHERE s.key = w.key AND s.started_at > <now> - r.period"

_BACKLOGS = f"""
    WITH rates (prefix, rate, period) AS (VALUES <rates>)
    SELECT w.key, w.queue, w.kind, w.woken, (SELECT count(*) {_STARTS_OF_KEY}),
           (SELECT min(s.started_at) {_STARTS_OF_KEY}) + r.period - <now>
      FROM (SELECT key, queue, kind, sum(CASE WHEN {IS_ASLEEP} THEN 0 WHEN <has left> THEN 0 ELSE 1 END) AS woken
              FROM {{parked}} AS p WHERE {_HAS_TURN} GROUP BY key, queue, kind HAVING max(until) > <now>) AS w
      LEFT JOIN rates AS r ON substr(w.key, 1, length(r.prefix)) = r.prefix
     WHERE r.rate IS NULL OR (SELECT count(*) {_STARTS_OF_KEY} + CAST(:soon AS double precision)) < r.rate"""


class Rule(NamedTuple):
    """The numbers of a `Limit`. `period`: in seconds."""

    at_once: int | None
    rate: int | None
    period: float

    def room(self, running: int, recent: int) -> int:
        """Return how many calls can start beside some that run, after some starts within the period."""
        places = MOST if self.at_once is None else self.at_once - running
        return max(0, places if self.rate is None else min(places, self.rate - recent))


class Place(NamedTuple):
    """The place of a call that has started. `token`: tells the deliveries of one message apart."""

    key: str
    token: str
    queue: str
    id: int


class Backlog(NamedTuple):
    """The calls of one task and queue that wait for a key. At least one of them is asleep."""

    key: str
    queue: str
    task: str
    woken: int
    """The calls that have their turn, and have not started yet."""
    recent: int
    """The starts that the rate counts."""
    rate_frees_in: float | None
    """Seconds until the oldest of these starts no longer counts."""


class Starts(Table):
    """The table `starts`, and the rows of `parked` that wait for it."""

    name = "starts"

    def lock(self, key: str) -> None:
        """Let others wait before they count the starts of a key, until the transaction ends."""
        if self._activity._sql.is_server:
            self._returning(_LOCK, key=key)

    def add(self, place: Place, *, has_place: bool, period: float) -> None:
        """Note that a call starts now. `period`: seconds for which a rate counts it."""
        self._change(_ADD, **place._asdict(), has_place=has_place, period=period)

    def recent(self, key: str, period: float) -> int:
        """Return the number of starts in the last seconds."""
        return int(self._read(_RECENT, key=key, period=period)[0][0])

    def places(self, key: str | None = None) -> list[Place]:
        """Return the places that are taken, of one key or of all."""
        rows = self._read(_PLACES) if key is None else self._read(f"{_PLACES} AND {_KEY}", key=key)
        return [Place(*row) for row in rows]

    def lost(self, places: Sequence[Place]) -> list[Place]:
        """Return the places whose messages no worker holds."""
        held = set[tuple[str, int]]()
        for queue, ids in by_queue(each[2:] for each in places if each.queue in self._stores.names).items():
            for batch in in_batches(ids, 1000):
                held |= {(queue, it.id) for it in self._stores.queue(queue).peek(batch, limit=1000) if it.is_in_flight}
        return [each for each in places if each.queue in self._stores.names and each[2:] not in held]

    def free_lost(self, places: Sequence[Place]) -> list[Place]:
        """Free the places whose leases have ended, and return the others. A frozen worker must not renew its lease."""
        if lost := self.lost(places):
            for place in lost:
                self._stores.queue(place.queue)._end_lapsed(place.id)
            self.free(lost := self.lost(lost))
        return [each for each in places if each not in lost]

    def free(self, places: Sequence[Place]) -> None:
        """Give up places. A row that no rate counts is deleted."""
        for key, token, *_ in places:
            of_place = f"{_KEY} AND token = CAST(:token AS text)"
            if not self._change(
                f"DELETE FROM {{starts}} WHERE {of_place} AND kept_until <= started_at", key=key, token=token
            ):
                self._change(f"UPDATE {{starts}} SET has_place = FALSE WHERE {of_place}", key=key, token=token)

    def free_calls(self, queue: str, ids: Sequence[int]) -> None:
        """Give up the places that some calls have."""
        self.free([Place(*row) for row in self._read(f"{_PLACES} AND {OF_CALLS}", queue=queue, ids=ids)])

    def delete_old(self) -> None:
        """Delete the rows that no longer count."""
        self._delete_where("has_place = FALSE AND kept_until <= <now>")

    def first_in_line(self, key: str, queues: Sequence[str], most: int) -> list[tuple[CallId, bool]]:
        """Return the first calls of each queue that wait for a key, and whether each is still asleep."""
        parts = []
        for queue in queues:
            column, [messages] = self._stores.tables_of(queue, "messages")
            parts.append(f"""SELECT * FROM (
                SELECT queue, message_id, {IS_ASLEEP} AS is_asleep FROM {{parked}} AS p
                 WHERE {_HAS_TURN} AND {_KEY} AND queue = '{queue}'
                   AND (SELECT 1 FROM {messages} AS m WHERE m.{column} = p.message_id) IS NOT NULL
                 ORDER BY message_id LIMIT CAST(:most AS bigint)) AS w""")
        rows = self._read(" UNION ALL ".join(parts), key=key, most=most)
        return [(CallId(queue, id), bool(is_asleep)) for queue, id, is_asleep in rows]

    def backlogs(self, rules: Mapping[str, Rule], soon: float) -> list[Backlog]:
        """Return all backlogs with one statement, except those whose rate stays used up for `soon` seconds.

        `rules`: by the prefix of their keys.
        """
        rates = {prefix: rule for prefix, rule in rules.items() if rule.rate} or {
            "=": Rule(None, None, 0)
        }  # for VALUES
        rows, binds = [], dict[str, Any](soon=soon)
        for n, (prefix, (_, rate, period)) in enumerate(rates.items()):
            rows.append(f"(CAST(:prefix{n} AS text), CAST(:rate{n} AS bigint), CAST(:period{n} AS double precision))")
            binds |= {f"prefix{n}": prefix, f"rate{n}": rate, f"period{n}": period}
        has_left = self._is_absent("p.queue", "p.message_id", "messages")
        text = _BACKLOGS.replace("<rates>", ", ".join(rows)).replace("<has left>", has_left)
        return [Backlog(*row) for row in self._read(text, **binds) if row[1] in self._stores.names]


@dataclass(frozen=True, slots=True)
class LimitQueue:
    """The calls that share a limit and the value of its parameter. Call its methods in a transaction."""

    key: str
    rule: Rule
    waits_for: str = ""

    def admit(self, stores: CallStores, place: Place) -> bool:
        """Let a call start, unless the limit is reached or it is the turn of older calls of its queue."""
        starts, rule = Starts(stores), self.rule
        starts.lock(self.key)
        places = self._places(starts)
        starts.free(earlier := [each for each in places if each[2:] == place[2:]])  # of an earlier delivery
        room = self._room(starts, len(places) - len(earlier))
        line = starts.first_in_line(self.key, [place.queue], room) if room else []
        if sum(call.id < place.id for call, _ in line) >= room:
            return False
        Parked(stores).delete(place.queue, [place.id])
        starts.add(place, has_place=rule.at_once is not None, period=0 if rule.rate is None else rule.period)
        return True

    def wake(self, stores: CallStores, *, freed: Place | None = None) -> set[str]:
        """Wake the oldest calls of each queue, as many as can start. Returns their queues."""
        starts = Starts(stores)
        starts.lock(self.key)
        if freed is not None:
            starts.free([freed])
        if not (room := self._room(starts, len(self._places(starts)))):
            return set()
        line = starts.first_in_line(self.key, stores.names, room)
        return Parked(stores).wake(call for call, is_asleep in line if is_asleep)

    def reason(self, task: str) -> ParkedCall:
        """Return the row of a call that waits here."""
        return ParkedCall(task, "limit", self.key, self.waits_for)

    def _room(self, starts: Starts, running: int) -> int:
        rule = self.rule
        recent = starts.recent(self.key, rule.period) if rule.rate is not None and rule.room(running, 0) else 0
        return rule.room(running, recent)

    def _places(self, starts: Starts) -> list[Place]:
        return [] if self.rule.at_once is None else starts.free_lost(starts.places(self.key))
