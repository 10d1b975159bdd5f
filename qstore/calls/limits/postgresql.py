"""The operations of limits on PostgreSQL. `interface.py` says what each one does.

Each key has an advisory lock. To admit a call is one statement for the lock of each key, and one that adds its slots.
To wake calls is the one statement of `lock_and_wake`. A transaction that already has the lock uses `wake` instead,
which ends with `make_due` of the queues.

In `parked.key`, `+` precedes the key for a call that resumes. A woken call stays a waiter for `RESERVED_FOR` seconds.
"""

from collections.abc import Mapping
from functools import cache, partial
from typing import override

from qstore.backends.database.lock_waits import lock_timeout
from qstore.backends.sql import COMMIT_WITHOUT_SYNC, LIMIT_LOCK_WAIT, NO_LIMIT, SERVER_MILLISECONDS, SERVER_NOW
from qstore.calls.limits.interface import LimitOperations, slot_binds
from qstore.calls.limits.rules import MOST, MOST_AHEAD, Rule, Slot, Waiter
from qstore.calls.parking import RESERVED_FOR, RESUMING
from qstore.calls.steps.undos import UNDOS
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores, by_queue
from qstore.queues.ids import is_transport

_NOW = f"(SELECT {SERVER_NOW})"
"""The time, computed once, so that an index can look it up."""

_KEY = "CAST(:key AS text)"
_RESUMING_KEY = f"('{RESUMING}' || CAST(:key AS text))"
_OF_CALL = "queue = CAST(:queue AS text) AND message_id = CAST(:id AS bigint)"

_DOES_NOT_RESUME = f"""
    (SELECT 1 FROM {{parked}} AS p
      WHERE {_OF_CALL} AND CASE reason WHEN 'limit' THEN substr(p.key, 1, 1) = '{RESUMING}' ELSE 1 = 1 END) IS NULL
    AND (SELECT 1 FROM {{steps}} WHERE {_OF_CALL} AND name = '{UNDOS.name}') IS NULL"""


def _any_waits(key: str) -> str:
    # For EXISTS, the planner could read the whole backlog of another key. With the order, it reads one index entry.
    return f"""(coalesce((SELECT key FROM {{parked}} WHERE reason = 'limit' AND key >= {key} ORDER BY key LIMIT 1), '')
                = {key})"""


# Locking a key

_LOCK_ID = "hashtextextended(CAST(:key AS text), CAST(CAST('{starts}' AS regclass) AS bigint))"

# Shortens `lock_timeout` for this one wait. Each use adds a WHERE.
_LOCK = f"""
    WITH earlier AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout)
    SELECT CASE WHEN CAST(current_setting('lock_timeout') AS interval)
                     NOT BETWEEN '1ms' AND CAST(CAST(:timeout AS text) AS interval)
                THEN set_config('lock_timeout', CAST(:timeout AS text), true) END,
           pg_advisory_xact_lock({_LOCK_ID}), set_config('lock_timeout', timeout, true)
      FROM earlier"""

_TRY_LOCK = f"SELECT 1 WHERE pg_try_advisory_xact_lock({_LOCK_ID})"


# Admitting a call

_UNPARK = """
    DELETE FROM {parked} WHERE ctid = ANY (ARRAY(
      SELECT ctid FROM {parked} AS p
       WHERE queue = CAST(:queue AS text) AND message_id = ANY (CAST(:ids AS bigint[])) FOR UPDATE SKIP LOCKED))"""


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
      FROM (SELECT CASE WHEN CAST(:resumes AS boolean) THEN 0 ELSE {_NOW} END AS now) AS t, ({rows}) AS r"""


@cache
def _add_if_free_sql(rules: tuple[Rule, ...]) -> str:
    all_have_room = " AND ".join(_has_room(number, rule) for number, rule in enumerate(rules))
    return f"""
    WITH added AS ({_add_sql(len(rules))}
     WHERE {_DOES_NOT_RESUME} AND {all_have_room} RETURNING 1),
    unparked AS (
      DELETE FROM {{parked}} WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {{parked}} WHERE {_OF_CALL} AND EXISTS (SELECT 1 FROM added) FOR UPDATE SKIP LOCKED)))
    SELECT 1 FROM added"""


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
              WHERE key = {key} AND started_at > {_NOW} - CAST(:period{number} AS double precision))""")
    # The order makes the planner read a few entries of the index, and not the whole backlog of another key.
    # With `reason = 'limit'` and no statistics, it would expect a few rows, and so read and sort all waiters. It
    # would do the same without the inner query, if it expected hardly more rows than the outer query takes.
    return f"""NOT {_any_waits(resuming_key)}
       AND (SELECT count(*) FROM (
              SELECT * FROM (
                SELECT reason, key, queue, message_id FROM {{parked}}
                 WHERE (reason, key, queue) >= ('limit', {key}, CAST(:queue AS text)) AND reason <= 'limit'
                 ORDER BY reason, key, queue, message_id {NO_LIMIT}) AS p
               ORDER BY reason, key, queue, message_id LIMIT {MOST_AHEAD}) AS p
             WHERE key = {key} AND queue = CAST(:queue AS text) AND message_id < CAST(:id AS bigint))
           < least({", ".join(rooms)})"""


# Waking calls

_HAS_WAITERS = f"({_any_waits(_KEY)} OR {_any_waits(_RESUMING_KEY)})"


def _lock_and_wake_sql(stores: CallStores, rule: Rule) -> str:
    """Return the statement of `lock_and_wake`. If the key has no waiters, it does not take the lock.

    It reads the rows as they were before its wait for the lock, so it must not decide whether a call may start.
    """
    make_due = ", ".join(_make_due(stores, queue, f"due{number}") for number, queue in enumerate(stores.names))
    # The commit does not wait for the disk. If a crash of the server undoes it, a poll wakes the calls again.
    return f"""
    WITH locked AS MATERIALIZED ({_LOCK} WHERE {_HAS_WAITERS}),
    room AS MATERIALIZED (
      SELECT {_room(rule)} FROM locked WHERE (SELECT coalesce({COMMIT_WITHOUT_SYNC}, '')) IS NOT NULL),
    woken AS ({_mark_woken(stores)}),
    {make_due}
    SELECT queue, message_id FROM woken"""


def _wake_sql(stores: CallStores, rule: Rule) -> str:
    """Return the statement of `wake`. It changes only the table `parked`."""
    return f"WITH room AS (SELECT {_room(rule)} WHERE {_HAS_WAITERS}) {_mark_woken(stores)}"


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
             WHERE key = {_KEY} AND started_at > {_NOW} - CAST(:period AS double precision))"""
    return f"{slots} AS slots, {starts} AS starts"


def _mark_woken(stores: CallStores) -> str:
    """Return the UPDATE that marks the oldest waiters of each queue as woken. The query `room` gives their number."""
    free_slots = "(SELECT slots FROM room)"
    free_starts = "(SELECT least(slots, starts) FROM room)"
    to_wake = " UNION ALL ".join(
        f"""SELECT row_id FROM (
              SELECT * FROM ({_oldest_waiters_sql(stores, queue, free_starts, free_slots)}) AS f
               ORDER BY message_id LIMIT greatest(0, coalesce({free_slots}, 0))) AS f WHERE is_asleep"""
        for queue in stores.names
    )
    return f"""
    UPDATE {{parked}} SET until = {_NOW} - 0.001 WHERE ctid = ANY (ARRAY(
      SELECT ctid FROM {{parked}} WHERE ctid = ANY (ARRAY({to_wake})) AND until > {_NOW} FOR UPDATE SKIP LOCKED))
    RETURNING queue, message_id"""


def _oldest_waiters_sql(stores: CallStores, queue: str, starting: str, resuming: str) -> str:
    """Return the query for the oldest waiters in a queue. `starting` and `resuming` are SQL for their numbers.

    The inner query sorts the parked calls. The outer query skips a call whose message is gone. It locks the message of
    each call that was not woken yet, and skips the call if another transaction has that lock.
    """
    id, [messages, groups] = stores.tables_of(queue, "messages", "groups")
    gets_lock = f"(SELECT 1 FROM {messages} AS k WHERE k.{id} = p.message_id FOR NO KEY UPDATE SKIP LOCKED) IS NOT NULL"
    if is_transport(id):  # the group is locked first
        gets_lock = f"""
            CASE WHEN (SELECT 1 FROM {groups}
                        WHERE group_id = (SELECT group_id FROM {messages} AS k WHERE k.seq = p.message_id)
                          FOR NO KEY UPDATE SKIP LOCKED) IS NOT NULL
                 THEN {gets_lock} ELSE false END"""
    # With `reason = 'limit'`, the primary key would have the order too, and a generic plan could read the whole backlog
    # of another key.
    return " UNION ALL ".join(
        f"""SELECT * FROM (SELECT row_id, message_id, key, is_asleep FROM (
              SELECT ctid AS row_id, reason, message_id, key, until > {_NOW} AS is_asleep FROM {{parked}} AS p
               WHERE reason = ANY (ARRAY['limit']) AND key = {key} AND queue = '{queue}'
                 AND until > {_NOW} - {RESERVED_FOR}
               ORDER BY reason, message_id {NO_LIMIT}) AS p
             WHERE CASE WHEN is_asleep THEN {gets_lock}
                        ELSE (SELECT 1 FROM {messages} AS m WHERE m.{id} = p.message_id) IS NOT NULL END
             ORDER BY reason, message_id LIMIT greatest(0, coalesce({count}, 0))) AS w"""
        for key, count in [(_KEY, starting), (_RESUMING_KEY, resuming)]
    )


def _make_due(stores: CallStores, queue: str, name: str) -> str:
    """Return the queries of a WITH clause that end the delay of a queue's messages in the query `woken`.

    They repeat `MAKE_DUE` of the queue's store. A test compares the texts.
    """
    id, [messages, groups] = stores.tables_of(queue, "messages", "groups")
    woken = f"ARRAY(SELECT message_id FROM woken WHERE queue = '{queue}')"
    if is_transport(id):
        return f"""
        {name}_groups AS (
          UPDATE {groups} SET holder = NULL, until = NULL, parked_until = 0 WHERE group_id = ANY (ARRAY(
            SELECT group_id FROM {groups}
             WHERE group_id = ANY (ARRAY(SELECT group_id FROM {messages} WHERE seq = ANY ({woken})))
               AND head = ANY ({woken}) AND holder = '__parked__' AND until >= {SERVER_NOW} AND {LIMIT_LOCK_WAIT}
             ORDER BY group_id FOR NO KEY UPDATE))
          RETURNING head),
        {name} AS (
          UPDATE {messages} SET locked_by = NULL, lock_expiry = NULL
           WHERE seq = ANY (ARRAY(SELECT head FROM {name}_groups)))"""
    return f"""
        {name} AS (
          UPDATE {messages} SET visible_at = {SERVER_MILLISECONDS}, ready = true WHERE id = ANY (ARRAY(
            SELECT id FROM {messages} AS m
             WHERE id = ANY ({woken})
               AND CASE WHEN visible_at <= {SERVER_MILLISECONDS} THEN 'ready' WHEN receipt_handle IS NULL THEN 'delayed'
                        WHEN abs(nullif(m.given_back, 0)) = attempt THEN 'delayed' ELSE 'in flight' END = 'delayed'
               AND {LIMIT_LOCK_WAIT} ORDER BY id FOR UPDATE)))"""


class PostgreSQLLimits(LimitOperations):
    """Runs the statements of this module."""

    @override
    def lock(self, key: str, seconds: float, unless_resuming: CallId | None) -> bool:
        timeout = lock_timeout(seconds)
        if unless_resuming is None:
            return self._lock_key(f"{_LOCK} WHERE TRUE", key=key, timeout=timeout)
        queue, id = unless_resuming
        return self._lock_key(f"{_LOCK} WHERE {_DOES_NOT_RESUME}", key=key, timeout=timeout, queue=queue, id=id)

    @override
    def try_lock(self, key: str) -> bool:
        return self._lock_key(_TRY_LOCK, key=key)

    @override
    def add(self, call: CallId, slots: Mapping[Slot, Rule], *, resumes: bool) -> None:
        self._change(_UNPARK, queue=call.queue, ids=[call.id])
        self._change(_add_sql(len(slots)), **slot_binds(slots, resumes=resumes))

    @override
    def add_if_free(self, call: CallId, slots: Mapping[Slot, Rule]) -> bool:
        added = self._returning(_add_if_free_sql(tuple(slots.values())), **slot_binds(slots, resumes=False))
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
    def lock_and_wake(self, key: str, rule: Rule, seconds: float) -> list[CallId]:
        text = self._stores.cached_sql(partial(_lock_and_wake_sql, self._stores, rule), "lock and wake", rule)
        rows = self._returning(text, key=key, timeout=lock_timeout(seconds), **rule._asdict())
        return [CallId(*row) for row in rows]
