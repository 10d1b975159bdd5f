"""The operations of limits on MySQL and MariaDB. `interface.py` says what each one does.

Each key has a named lock, which `Transaction.lock_key` releases after the commit. To admit a call is one statement for
the lock of each key, one that adds its slots, and `_UNPARK`. To wake calls is to lock the key, read the room and the
oldest waiters, mark them as woken, and call `make_due` of their queues. A waiter is woken if its `until` has passed.

In `parked.key`, `+` precedes the key for a call that resumes. A woken call stays a waiter for `RESERVED_FOR` seconds.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import override

from qstore.activity.changes import ThreeStatements, find_lock_and_write
from qstore.backends.database.transaction import Row
from qstore.backends.sql import MYSQL_NOW
from qstore.calls.limits.interface import LimitOperations, slot_binds
from qstore.calls.limits.rules import MOST, MOST_AHEAD, Rule, Slot, Waiter
from qstore.calls.parking import RESERVED_FOR, RESUMING
from qstore.calls.steps.undos import UNDOS
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores, by_queue
from qstore.queues.ids import is_transport

_RESUMING_KEY = f"concat('{RESUMING}', :key)"
_OF_CALL = "queue = :queue AND message_id = :id"
_OF_CALLS = """queue = :queue
    AND message_id IN (SELECT value FROM JSON_TABLE(:ids, '$[*]' COLUMNS (value BIGINT PATH '$')) AS ids)"""

_PARKED_BY_REASON = "{parked} AS p FORCE INDEX ({idx_parked_reason})"

_PARKED_BY_PRIMARY_KEY = """
    JSON_TABLE(:keys, '$[*]' COLUMNS (k0 VARCHAR(4096) CHARACTER SET ascii PATH '$[0]', k1 BIGINT PATH '$[1]'))
    AS listed STRAIGHT_JOIN {parked} AS p FORCE INDEX (PRIMARY)
    ON p.queue = CONVERT(unhex(k0) USING utf8mb4) AND p.message_id = k1"""

_DOES_NOT_RESUME = f"""
    (SELECT 1 FROM {{parked}} AS p
      WHERE {_OF_CALL} AND CASE reason WHEN 'limit' THEN substr(p.key, 1, 1) = '{RESUMING}' ELSE 1 = 1 END) IS NULL
    AND (SELECT 1 FROM {{steps}} WHERE {_OF_CALL} AND name = '{UNDOS.name}') IS NULL"""


# Locking a key

# The names of locks are shared by all databases of a server, and have at most 64 characters.
_LOCK_NAME = """sha2(concat(
    if(instr('{starts}', '.'), '', concat('`', CONVERT(database() USING utf8mb4), '`.')), '{starts}', :key), 224)"""

# Each use adds a WHERE.
_LOCK = f"SELECT CASE WHEN get_lock({_LOCK_NAME}, :seconds) THEN {_LOCK_NAME} END FROM DUAL"

_TRY_LOCK = f"SELECT CASE WHEN get_lock({_LOCK_NAME}, 0) THEN {_LOCK_NAME} END FROM DUAL"


# Admitting a call

_UNPARK = ThreeStatements(
    "parked",
    find=f"SELECT p.queue, p.message_id FROM {{parked}} AS p WHERE {_OF_CALLS}",
    lock=f"""
        SELECT p.queue, p.message_id, 1 FROM {_PARKED_BY_PRIMARY_KEY} WHERE CASE WHEN {_OF_CALLS} THEN 1 END
           FOR UPDATE /*!80000 OF p */ SKIP LOCKED""",
    write=f"DELETE p FROM {_PARKED_BY_PRIMARY_KEY}",
)


@cache
def _add_sql(limits: int) -> str:
    """Return the INSERT of the rows of one call, with a row for each of its limits."""
    rows = " UNION ALL ".join(
        f"""SELECT :key{number} AS `key`, :token{number} AS token, :has_place{number} AS has_place,
                   :period{number} AS period"""
        for number in range(limits)
    )
    return f"""
    INSERT INTO {{starts}} (`key`, token, queue, message_id, has_place, started_at, kept_until)
    SELECT r.key, r.token, :queue, :id, r.has_place, t.now, t.now + r.period
      FROM (SELECT CASE WHEN :resumes THEN 0 ELSE {MYSQL_NOW} END AS now) AS t, ({rows}) AS r"""


@cache
def _add_if_free_sql(rules: tuple[Rule, ...]) -> str:
    all_have_room = " AND ".join(_has_room(number, rule) for number, rule in enumerate(rules))
    return f"{_add_sql(len(rules))} WHERE {_DOES_NOT_RESUME} AND {all_have_room}"


def _has_room(number: int, rule: Rule) -> str:
    """Return the condition that a limit has room for the call, and for the older calls of its queue that wait."""
    key = f":key{number}"
    rooms = [str(MOST_AHEAD)]
    if rule.at_once is not None:
        # If the call still has a slot from an earlier delivery, the room is 0, so that the full check frees that slot.
        rooms.append(f"""
            (SELECT CASE count(CASE WHEN {_OF_CALL} THEN 1 END) WHEN 0 THEN :at_once{number} - count(*) ELSE 0 END
               FROM {{starts}} WHERE has_place = TRUE AND `key` = {key})""")
    if rule.rate is not None:
        rooms.append(f"""
            (SELECT :rate{number} - count(*) FROM {{starts}}
              WHERE `key` = {key} AND started_at > {MYSQL_NOW} - :period{number})""")
    return f"""
        NOT EXISTS (SELECT 1 FROM {_PARKED_BY_REASON} WHERE reason = 'limit' AND p.key = concat('{RESUMING}', {key}))
        AND (SELECT count(*) FROM (
               SELECT 1 FROM {_PARKED_BY_REASON}
                WHERE reason = 'limit' AND p.key = {key} AND queue = :queue AND message_id < :id
                LIMIT {MOST_AHEAD}) AS w)
            < least({", ".join(rooms)})"""


# Waking calls


def _room_sql(rule: Rule) -> str:
    """Return the query for how many more calls can run, and how many more can start. Without waiters, it has no row."""
    slots = str(MOST)
    starts = str(MOST)
    if rule.at_once is not None:
        slots = ":at_once - (SELECT count(*) FROM {starts} AS s WHERE has_place = TRUE AND s.key = :key)"
    if rule.rate is not None:
        starts = f":rate - (SELECT count(*) FROM {{starts}} WHERE `key` = :key AND started_at > {MYSQL_NOW} - :period)"
    return f"""
    SELECT {slots} AS slots, {starts} AS starts FROM DUAL
     WHERE (EXISTS (SELECT 1 FROM {_PARKED_BY_REASON} WHERE reason = 'limit' AND p.key = :key)
            OR EXISTS (SELECT 1 FROM {_PARKED_BY_REASON} WHERE reason = 'limit' AND p.key = {_RESUMING_KEY}))"""


def _oldest_waiters_sql(stores: CallStores, queue: str) -> str:
    """Return the query for the oldest waiters in a queue. It locks the message of each waiter that is asleep.

    The order names only the last column of the index. With more, the server can lock and sort all waiters.
    """
    id, [messages] = stores.tables_of(queue, "messages")
    return " UNION ALL ".join(
        f"""(SELECT queue, message_id, p.key, until > {MYSQL_NOW} FROM {_PARKED_BY_REASON}
              WHERE reason = 'limit' AND until > {MYSQL_NOW} - {RESERVED_FOR} AND p.key = {key} AND queue = '{queue}'
                AND CASE WHEN until > {MYSQL_NOW} THEN {_gets_lock(stores, queue)}
                         ELSE (SELECT 1 FROM {messages} AS m WHERE m.{id} = p.message_id) IS NOT NULL END
              ORDER BY message_id LIMIT {count})"""
        for key, count in [(":key", ":starting"), (_RESUMING_KEY, ":resuming")]
    )


def _mark_woken(stores: CallStores, queue: str) -> ThreeStatements:
    """Return the statements that mark the calls `:ids` of a queue as woken."""
    gets_lock = _gets_lock(stores, queue)
    can_wake = f"{_OF_CALLS} AND CASE WHEN {_OF_CALLS} AND until > {MYSQL_NOW} THEN {gets_lock} END"
    return ThreeStatements(
        "parked",
        find=f"SELECT p.queue, p.message_id FROM {{parked}} AS p WHERE {can_wake}",
        lock=f"""
            SELECT p.queue, p.message_id, message_id FROM {_PARKED_BY_PRIMARY_KEY} WHERE CASE WHEN {can_wake} THEN 1 END
               FOR UPDATE /*!80000 OF p */ SKIP LOCKED""",
        write=f"UPDATE {_PARKED_BY_PRIMARY_KEY} SET until = {MYSQL_NOW} - 0.001",
    )


def _gets_lock(stores: CallStores, queue: str) -> str:
    """Return the condition that locks the message of the row `p`, unless another transaction has locked it."""
    id, [messages, groups] = stores.tables_of(queue, "messages", "groups")
    locks_message = f"(SELECT 1 FROM {messages} AS k WHERE k.{id} = p.message_id FOR UPDATE SKIP LOCKED) IS NOT NULL"
    if is_transport(id):  # the group is locked first
        return f"""
            CASE WHEN (SELECT 1 FROM {groups}
                        WHERE group_id = (SELECT group_id FROM {messages} AS k WHERE k.seq = p.message_id)
                          FOR UPDATE SKIP LOCKED) IS NOT NULL
                 THEN {locks_message} ELSE false END"""
    return locks_message


class MySQLLimits(LimitOperations):
    """Runs the statements of this module."""

    @override
    def lock(self, key: str, seconds: float, unless_resuming: CallId | None) -> bool:
        if unless_resuming is None:
            return self._lock_key(f"{_LOCK} WHERE TRUE", key=key, seconds=seconds)
        queue, id = unless_resuming
        return self._lock_key(f"{_LOCK} WHERE {_DOES_NOT_RESUME}", key=key, seconds=seconds, queue=queue, id=id)

    @override
    def try_lock(self, key: str) -> bool:
        return self._lock_key(_TRY_LOCK, key=key)

    @override
    def add(self, call: CallId, slots: Mapping[Slot, Rule], *, resumes: bool) -> None:
        self._change_parked(_UNPARK, call.queue, [call.id])
        self._change(_add_sql(len(slots)), **slot_binds(slots, resumes=resumes))

    @override
    def add_if_free(self, call: CallId, slots: Mapping[Slot, Rule]) -> bool:
        added = self._change(_add_if_free_sql(tuple(slots.values())), **slot_binds(slots, resumes=False))
        if added:
            self._change_parked(_UNPARK, call.queue, [call.id])
        return added > 0

    @override
    def oldest_waiters(self, key: str, queue: str, *, starting: int, resuming: int) -> list[Waiter]:
        rows = self._read(_oldest_waiters_sql(self._stores, queue), key=key, starting=starting, resuming=resuming)
        return [Waiter(id, resumes=parked_key != key) for _, id, parked_key, _ in rows]

    @override
    def wake(self, key: str, rule: Rule) -> list[CallId]:
        to_wake = self._waiters_to_wake(key, rule)
        marked = {}
        for queue, ids in by_queue(to_wake).items():
            rows = self._change_parked(_mark_woken(self._stores, queue), queue, ids)
            if rows:
                marked[queue] = [id for (id,) in rows]
        for queue, ids in marked.items():
            self._stores.queue(queue).make_due(ids)
        return to_wake

    @override
    def lock_and_wake(self, key: str, rule: Rule, seconds: float) -> None:
        """Return None, so that the caller uses `lock` and `wake`: an UPDATE cannot return the woken calls."""

    def _waiters_to_wake(self, key: str, rule: Rule) -> list[CallId]:
        """Return the waiters that can run and are still asleep, and lock their messages."""
        rows = self._read(_room_sql(rule), key=key, **rule._asdict())
        slots, starts = rows[0] if rows else (0, 0)
        if slots <= 0:
            return []
        query = " UNION ALL ".join(_oldest_waiters_sql(self._stores, queue) for queue in self._stores.names)
        rows = self._read(query, key=key, starting=max(0, min(slots, starts)), resuming=slots)
        asleep = {CallId(queue, id) for queue, id, _, is_asleep in rows if is_asleep}
        ids_by_queue = by_queue((queue, id) for queue, id, *_ in rows)
        oldest = [CallId(queue, id) for queue, ids in ids_by_queue.items() for id in ids[:slots]]
        return [call for call in oldest if call in asleep]

    def _change_parked(self, statements: ThreeStatements, queue: str, ids: Sequence[int]) -> Sequence[Row]:
        """Run `lock`, and `write` if it has locked a row. Only a transaction with a snapshot runs `find` first."""
        keys = [(queue, id) for id in ids]
        binds = {"queue": queue, "ids": ids}
        return self._database.write(lambda tx: find_lock_and_write(tx, statements, keys, self._bound(tx, binds)))
