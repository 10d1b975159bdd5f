"""The operations of limits on SQLite. `interface.py` says what each one does.

Keys need no locks, because a transaction has the write lock of the whole database.

In `parked.key`, `+` precedes the key for a call that resumes. A woken call stays a waiter for `RESERVED_FOR` seconds.
"""

from collections.abc import Mapping
from functools import cache, partial
from typing import override

from qstore.calls.limits.interface import LimitOperations, slot_binds
from qstore.calls.limits.rules import MOST, MOST_AHEAD, Rule, Slot, Waiter
from qstore.calls.parking import RESERVED_FOR, RESUMING
from qstore.calls.steps.undos import UNDOS
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores, by_queue

_KEY = "CAST(:key AS text)"
_RESUMING_KEY = f"('{RESUMING}' || CAST(:key AS text))"
_OF_CALL = "queue = CAST(:queue AS text) AND message_id = CAST(:id AS bigint)"


def _any_waits(key: str) -> str:
    return f"""(coalesce((SELECT key FROM {{parked}} WHERE reason = 'limit' AND key >= {key} ORDER BY key LIMIT 1), '')
                = {key})"""


# Admitting a call

_UNPARK = """
    DELETE FROM {parked} WHERE rowid IN (
      SELECT rowid FROM {parked} AS p
       WHERE queue = CAST(:queue AS text) AND message_id IN (SELECT value FROM json_each(:ids)))"""


@cache
def _add_sql(limits: int) -> str:
    """Return the INSERT of the rows of one call, with a row for each of its limits."""
    rows = " UNION ALL ".join(
        f"""SELECT CAST(:key{number} AS text) AS key, CAST(:token{number} AS text) AS token,
                   CAST(:has_place{number} AS boolean) AS has_place,
                   CAST(:period{number} AS double precision) AS period"""
        for number in range(limits)
    )
    return f"""
    INSERT INTO {{starts}} (key, token, queue, message_id, has_place, started_at, kept_until)
    SELECT r.key, r.token, CAST(:queue AS text), CAST(:id AS bigint), r.has_place, t.now, t.now + r.period
      FROM (SELECT CASE WHEN CAST(:resumes AS boolean) THEN 0 ELSE :now END AS now) AS t, ({rows}) AS r"""


@cache
def _add_if_free_sql(rules: tuple[Rule, ...]) -> str:
    """Return the statement of `add_if_free`. Each row that it adds says whether the call has a row in `parked`."""
    all_have_room = " AND ".join(_has_room(number, rule) for number, rule in enumerate(rules))
    return f"""{_add_sql(len(rules))}
     WHERE (SELECT 1 FROM {{parked}} AS p WHERE {_OF_CALL}
               AND CASE reason WHEN 'limit' THEN substr(p.key, 1, 1) = '{RESUMING}' ELSE 1 = 1 END) IS NULL
       AND (SELECT 1 FROM {{steps}} WHERE {_OF_CALL} AND name = '{UNDOS.name}') IS NULL
       AND {all_have_room}
    RETURNING EXISTS (SELECT 1 FROM {{parked}} WHERE {_OF_CALL})"""


def _has_room(number: int, rule: Rule) -> str:
    """Return the condition that a limit has room for the call, and for the older calls of its queue that wait."""
    key = f"CAST(:key{number} AS text)"
    resuming_key = f"('{RESUMING}' || {key})"
    rooms = [str(MOST_AHEAD)]
    if rule.at_once is not None:
        # If the call still has a slot from an earlier delivery, the room is 0, so that the full check frees that slot.
        rooms.append(f"""
            (SELECT CASE count(CASE WHEN {_OF_CALL} THEN 1 END)
                    WHEN 0 THEN CAST(:at_once{number} AS bigint) - count(*) ELSE 0 END
               FROM {{starts}} WHERE has_place = TRUE AND key = {key})""")
    if rule.rate is not None:
        rooms.append(f"""
            (SELECT CAST(:rate{number} AS bigint) - count(*) FROM {{starts}}
              WHERE key = {key} AND started_at > :now - CAST(:period{number} AS double precision))""")
    return f"""NOT {_any_waits(resuming_key)}
       AND (SELECT count(*) FROM (
              SELECT key, queue, message_id FROM {{parked}}
               WHERE reason = 'limit' AND (key, queue) >= ({key}, CAST(:queue AS text))
               ORDER BY key, queue, message_id LIMIT {MOST_AHEAD}) AS p
             WHERE key = {key} AND queue = CAST(:queue AS text) AND message_id < CAST(:id AS bigint))
           < min({", ".join(rooms)})"""


# Waking calls


def _wake_sql(stores: CallStores, rule: Rule) -> str:
    """Return the statement of `wake`. It changes only the table `parked`."""
    free_slots = "(SELECT slots FROM room)"
    free_starts = "(SELECT min(slots, starts) FROM room)"
    to_wake = " UNION ALL ".join(
        f"""SELECT row_id FROM (
              SELECT * FROM ({_oldest_waiters_sql(stores, queue, free_starts, free_slots)}) AS f
               ORDER BY message_id LIMIT max(0, coalesce({free_slots}, 0))) AS f WHERE is_asleep"""
        for queue in stores.names
    )
    return f"""
    WITH room AS (SELECT {_room(rule)} WHERE ({_any_waits(_KEY)} OR {_any_waits(_RESUMING_KEY)}))
    UPDATE {{parked}} SET until = :now - 0.001
     WHERE rowid IN (SELECT rowid FROM {{parked}} WHERE rowid IN ({to_wake}) AND until > :now)
    RETURNING queue, message_id"""


def _room(rule: Rule) -> str:
    """Return the columns of the query `room`: how many more calls can run, and how many more can start."""
    slots = str(MOST)
    starts = str(MOST)
    if rule.at_once is not None:
        slots = f"""CAST(:at_once AS bigint) - (
            SELECT count(*) FROM {{starts}} AS s WHERE has_place = TRUE AND s.key = {_KEY})"""
    if rule.rate is not None:
        starts = f"""CAST(:rate AS bigint) - (
            SELECT count(*) FROM {{starts}}
             WHERE key = {_KEY} AND started_at > :now - CAST(:period AS double precision))"""
    return f"{slots} AS slots, {starts} AS starts"


def _oldest_waiters_sql(stores: CallStores, queue: str, starting: str, resuming: str) -> str:
    """Return the query for the oldest waiters in a queue. `starting` and `resuming` are SQL for their numbers."""
    id, [messages] = stores.tables_of(queue, "messages")
    return " UNION ALL ".join(
        f"""SELECT * FROM (SELECT * FROM (
              SELECT rowid AS row_id, message_id, key, until > :now AS is_asleep FROM {{parked}} AS p
               WHERE reason = 'limit' AND until > :now - {RESERVED_FOR} AND key = {key} AND queue = '{queue}'
                 AND (SELECT 1 FROM {messages} AS m WHERE m.{id} = p.message_id) IS NOT NULL
               ORDER BY message_id) AS p
             WHERE CASE WHEN is_asleep THEN 1 = 1 ELSE 1 = 1 END
             ORDER BY message_id LIMIT max(0, coalesce({count}, 0))) AS w"""
        for key, count in [(_KEY, starting), (_RESUMING_KEY, resuming)]
    )


class SQLiteLimits(LimitOperations):
    """Runs the statements of this module."""

    @override
    def lock(self, key: str, seconds: float, unless_resuming: CallId | None) -> bool:
        return True

    @override
    def try_lock(self, key: str) -> bool:
        return True

    @override
    def add(self, call: CallId, slots: Mapping[Slot, Rule], *, resumes: bool) -> None:
        self._change(_UNPARK, queue=call.queue, ids=[call.id])
        self._change(_add_sql(len(slots)), **slot_binds(slots, resumes=resumes))

    @override
    def add_if_free(self, call: CallId, slots: Mapping[Slot, Rule]) -> bool:
        added = self._returning(_add_if_free_sql(tuple(slots.values())), **slot_binds(slots, resumes=False))
        if any(was_parked for (was_parked,) in added):
            self._change(_UNPARK, queue=call.queue, ids=[call.id])
        return bool(added)

    @override
    def oldest_waiters(self, key: str, queue: str, *, starting: int, resuming: int) -> list[Waiter]:
        text = _oldest_waiters_sql(self._stores, queue, "CAST(:starting AS bigint)", "CAST(:resuming AS bigint)")
        rows = self._read(text, key=key, starting=starting, resuming=resuming)
        return [Waiter(id, resumes=parked_key != key) for _, id, parked_key, _ in rows]

    @override
    def wake(self, key: str, rule: Rule) -> list[CallId]:
        text = self._stores.cached_sql(partial(_wake_sql, self._stores, rule), "wake", rule)
        woken = [CallId(*row) for row in self._returning(text, key=key, **rule._asdict())]
        for queue, ids in by_queue(woken).items():
            self._stores.queue(queue).make_due(ids)
        return woken

    @override
    def lock_and_wake(self, key: str, rule: Rule, seconds: float) -> None:
        """Return None, so that the caller uses `wake`: one statement cannot change both `parked` and the messages."""
