"""Why calls are parked, and the signals for which some of them wait.

A row with `until` in the future belongs to a delayed message. Waking a call sets `until` to the present.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from qstore.activity.repository import AnyQueue
from qstore.calls.table import OF_CALL, OF_CALLS, Table

Reason = Literal["limit", "after", "after despite dead", "sleep", "signal"]

TURN = 30
"""Seconds for which a call that was woken keeps its turn. Its queue can be paused, or have no worker."""

BATCH = 200

_IS_ASLEEP = "until > <now>"
_KEY = "key = CAST(:key AS text)"
_IS_KEPT = "kept_until > <now>"

_PARK = """
    INSERT INTO {parked} (queue, message_id, kind, reason, key, waits_for, witness, calls, until)
    SELECT CAST(:queue AS text), value, CAST(:kind AS text), CAST(:reason AS text), CAST(:key AS text),
           CAST(:waits_for AS text), CAST(:witness AS bigint), CAST(:calls AS text),
           <now> + CAST(:seconds AS double precision)
      FROM <each :ids> WHERE <bounded>
    ON CONFLICT (queue, message_id) DO UPDATE
    SET kind = excluded.kind, reason = excluded.reason, key = excluded.key, waits_for = excluded.waits_for,
        witness = excluded.witness, calls = excluded.calls, until = excluded.until"""

_MOVE_ON = f"""
    UPDATE {{parked}} SET key = CAST(:key AS text), waits_for = CAST(:waits_for AS text),
           witness = CAST(:witness AS bigint), calls = CAST(:calls AS text)
     WHERE <row id> <in> (SELECT <row id> FROM {{parked}} WHERE {OF_CALL} <skip locked>)"""

_WAKE = f"""
    UPDATE {{parked}} SET until = <now> - 0.001
     WHERE <row id> <in> (SELECT <row id> FROM {{parked}} WHERE {OF_CALLS} AND {_IS_ASLEEP} <skip locked>)
    RETURNING message_id"""

_LINE = f"""
    SELECT message_id, {_IS_ASLEEP} FROM {{parked}}
     WHERE reason = 'limit' AND {_KEY} AND queue = CAST(:queue AS text) AND until > <now> - {TURN}
     ORDER BY message_id LIMIT CAST(:most AS bigint)"""

_NO_ID = "CAST(NULL AS bigint)"

_LOOK = f"""
    SELECT DISTINCT 'limit', key, kind, {_NO_ID} FROM {{parked}} WHERE reason = 'limit' AND {_IS_ASLEEP}
    UNION ALL
    SELECT 'signal', queue, NULL, message_id FROM {{parked}} AS p
     WHERE reason = 'signal' AND {_IS_ASLEEP}
       AND (SELECT 1 FROM {{signals}} WHERE name = p.key AND {_IS_KEPT}) IS NOT NULL
    UNION ALL
    SELECT 'rows', NULL, NULL, {_NO_ID}
     WHERE EXISTS (SELECT 1 FROM {{parked}}) OR EXISTS (SELECT 1 FROM {{steps}}) OR EXISTS (SELECT 1 FROM {{starts}})
        OR EXISTS (SELECT 1 FROM {{signals}} WHERE kept_until <= <now>)"""

_SIGNAL = """
    INSERT INTO {signals} (name, value, kept_until)
    SELECT CAST(:key AS text), CAST(:value AS text), <now> + CAST(:keep AS double precision) WHERE <bounded>
    ON CONFLICT (name) DO UPDATE SET value = excluded.value, kept_until = excluded.kept_until
     WHERE {signals}.kept_until <= <now>"""

_DELETE_SIGNALS = """
    DELETE FROM {signals} WHERE <row id> <in> (
      SELECT <row id> FROM {signals} WHERE kept_until <= <now> LIMIT 10000 <skip locked>)"""


class ParkedCall(NamedTuple):
    """Why a call is parked. `waits_for`: the reason in words.

    `key`: that of a limit, the name of a signal, or the queue of `witness`. With `after=`, `calls` is the JSON of the
    ids that are left, by queue, and `witness` is one of them. Only when it has gone is the list read again.
    """

    kind: str
    reason: Reason
    key: str
    waits_for: str
    witness: int | None = None
    calls: str | None = None


class Look(NamedTuple):
    """What there can be to do. `limits`: the key and task of each line. The others: the queue and id of each call."""

    limits: list[tuple[str, str]]
    signalled: list[tuple[str, int]]
    without_witness: list[tuple[str, int]]
    has_rows: bool


class Parked(Table):
    """The tables `parked` and `signals`."""

    name = "parked"

    def park(self, queue: str, ids: Sequence[int], call: ParkedCall, seconds: float) -> None:
        """Note why messages are delayed for some seconds."""
        self._change(_PARK, queue=queue, ids=ids, seconds=seconds, **call._asdict())

    def get(self, queue: str, id: int) -> ParkedCall | None:
        """Return why a call was parked last."""
        rows = self._read(f"SELECT {', '.join(ParkedCall._fields)} FROM {{parked}} WHERE {OF_CALL}", queue=queue, id=id)
        return ParkedCall(*rows[0]) if rows else None

    def move_on(self, queue: str, id: int, call: ParkedCall) -> None:
        """Give a call with `after=` another witness."""
        changed = {name: getattr(call, name) for name in ("key", "waits_for", "witness", "calls")}
        self._change(_MOVE_ON, queue=queue, id=id, **changed)

    def wake(self, queue: str, ids: Sequence[int]) -> list[int]:
        """Note that calls are woken. Returns those that were asleep, and that no other transaction is changing."""
        return [id for (id,) in self._returning(_WAKE, queue=queue, ids=ids)]

    def line(self, key: str, queue: str, most: int) -> list[tuple[int, bool]]:
        """Return the first calls of a queue that wait for a limit, and whether each is still asleep."""
        return [(id, bool(is_asleep)) for id, is_asleep in self._read(_LINE, key=key, queue=queue, most=most)]

    def asleep(self, reason: Reason, key: str) -> list[tuple[str, int]]:
        """Return the queue and the id of each call that waits for a limit or a signal."""
        text = f"SELECT queue, message_id FROM {{parked}} WHERE reason = CAST(:reason AS text) AND {_KEY}"
        return [(queue, id) for queue, id in self._read(f"{text} AND {_IS_ASLEEP}", reason=reason, key=key)]

    def look(self, queues: Sequence[AnyQueue]) -> Look:
        """Find the calls whose reason can have gone, with one statement."""
        parts, names = [_LOOK], {}
        for number, queue in enumerate(queues):
            names[f"queue_{number}"] = queue._to_prune().name
            is_gone, is_not_dead = (self._is_gone(queue, "p.witness", table) for table in ("messages", "dead_letters"))
            parts.append(f"""SELECT * FROM (
                SELECT 'after', queue, CAST(NULL AS text), message_id FROM {{parked}} AS p
                 WHERE reason IN ('after', 'after despite dead') AND key = CAST(:queue_{number} AS text)
                   AND {_IS_ASLEEP} AND {is_gone} AND (reason <> 'after' OR {is_not_dead}) LIMIT {BATCH}) AS a""")
        rows = self._read(" UNION ALL ".join(parts), **names)
        return Look(
            [(key, kind) for what, key, kind, _ in rows if what == "limit"],
            [(queue, id) for what, queue, _, id in rows if what == "signal"],
            [(queue, id) for what, queue, _, id in rows if what == "after"],
            any(row[0] == "rows" for row in rows),
        )

    def newest(self, queue: AnyQueue, ids: Sequence[int], *, or_dead: bool) -> int | None:
        """Return the highest of some ids that a message has. It is one statement, because a redrive moves rows."""
        key, names = self._tables_of(queue, "messages", *["dead_letters"] * or_dead)
        parts = (f"SELECT max({key} + 0) FROM {name} WHERE {key} <among :ids>" for name in names)
        return max((id for (id,) in self._read(" UNION ALL ".join(parts), ids=ids) if id is not None), default=None)

    def add_signal(self, name: str, value: str, keep: float) -> bool:
        """Store the JSON of a signal, unless one of this name is kept."""
        return self._change(_SIGNAL, key=name, value=value, keep=keep) > 0

    def signal(self, name: str) -> str | None:
        """Return the JSON of a signal that is kept."""
        rows = self._read(f"SELECT value FROM {{signals}} WHERE name = CAST(:key AS text) AND {_IS_KEPT}", key=name)
        return str(rows[0][0]) if rows else None

    def delete_old_signals(self) -> None:
        """Delete a batch of the signals whose time is over."""
        self._change(_DELETE_SIGNALS)
