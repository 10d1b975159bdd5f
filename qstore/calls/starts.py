"""The table `starts`, in which concurrency limits and rate limits count the calls of each key.

A row stays while its call runs, and while a rate limit counts it. `limits.py` decides which calls get a row.

A running call occupies one *slot* of a concurrency limit, and its row then has `has_place` set. A slot is *lost* if no
worker has a lease on its message any more, for example after a crash.

A call *resumes* when it continues after a sleep, a wait or a shutdown. It then needs a slot, but a rate limit does not
count it as a start.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from qstore.calls.limit_keys import lock_order
from qstore.calls.parking import HAS_DEPENDENCIES, IS_ASLEEP, RESUMING, WAITS_FOR_LIMIT, Parked, any_waits
from qstore.calls.steps.undos import UNDOS
from qstore.calls.stored import CallId
from qstore.calls.stores import OF_CALL, OF_CALLS, Table
from qstore.queues import states
from qstore.queues.internals import internals

MOST = 1_000_000
"""The highest number in a limit."""

TOKEN_LENGTH = 32
"""The characters of `starts.token` that identify a delivery. The JSON of the limit's `Rule` follows, for views."""

_KEY = "key = CAST(:key AS text)"

_RECENT = f"SELECT count(*) FROM {{starts}} WHERE {_KEY} AND started_at > <now> - CAST(:period AS double precision)"

_SLOT = "key, token, queue, message_id"
_SLOTS = "FROM {starts} WHERE has_place = TRUE"

DOES_NOT_RESUME = f"""(SELECT 1 FROM {{parked}}
         WHERE {OF_CALL} AND CASE reason WHEN 'limit' THEN substr(key, 1, 1) = '{RESUMING}' ELSE 1 = 1 END) IS NULL
    AND (SELECT 1 FROM {{steps}} WHERE {OF_CALL} AND name = '{UNDOS.name}') IS NULL"""
"""The SQL condition that a call has no undos, and was parked for no other reason than a limit on its start."""

MOST_AHEAD = 32
"""With so many older calls of a key that wait to start, `add_if_free` leaves the decision to the full check."""

_UNPARK_ADDED = f"""
    DELETE FROM {{parked}} WHERE <row id> <in> (
      SELECT <row id> FROM {{parked}} WHERE {OF_CALL} AND EXISTS (SELECT 1 FROM added) <skip locked>)"""

# The commit does not wait for the disk. If a crash of the server undoes it, the slot counts as lost.
_ROW_OF_SLOT = f"SELECT <row id> FROM {{starts}} WHERE {_KEY} AND token = CAST(:token AS text) AND <without sync>"

_DELETE_SLOT = f"DELETE FROM {{starts}} WHERE <row id> <in> ({_ROW_OF_SLOT} AND kept_until <= started_at <skip locked>)"

_KEEP_ONLY_START = f"UPDATE {{starts}} SET has_place = FALSE WHERE <row id> <in> ({_ROW_OF_SLOT} <skip locked>)"

_RESUMING = f"""
    SELECT message_id FROM {{parked}} AS p WHERE {OF_CALLS} AND CASE
      WHEN reason = 'limit' THEN substr(key, 1, 1) = '{RESUMING}'
      WHEN {HAS_DEPENDENCIES} THEN EXISTS (SELECT 1 FROM {{steps}} WHERE queue = p.queue AND message_id = p.message_id)
      ELSE 1 = 1 END
    UNION ALL
    SELECT message_id FROM {{steps}}
     WHERE {OF_CALLS} AND name = '{UNDOS.name}' AND (kind = 'cancelling' OR result IS NOT NULL)"""

_STARTS_OF_KEY = "FROM {starts} AS s WHERE s.key = w.key AND s.started_at > <now> - r.period"

_RUNNING = f"(SELECT count(*) {_SLOTS} AND key = w.key AND NOT <is lost>)"

_BACKLOGS = f"""
    WITH rules (kind, prefix, at_once, rate, period) AS (VALUES <rules>)
    SELECT w.line, w.queue, w.kind, w.woken, <now> - w.woken_at, {_RUNNING}, (SELECT count(*) {_STARTS_OF_KEY}),
           (SELECT min(s.started_at) {_STARTS_OF_KEY}) + r.period - <now>
      FROM (SELECT key AS line, ltrim(key, '{RESUMING}') AS key, queue, kind,
                   sum(CASE WHEN {IS_ASLEEP} THEN 0 WHEN <has left> THEN 0 ELSE 1 END) AS woken,
                   max(CASE WHEN NOT {IS_ASLEEP} THEN until END) AS woken_at
              FROM {{parked}} AS p WHERE {WAITS_FOR_LIMIT} GROUP BY p.key, queue, kind HAVING max(until) > <now>) AS w
      LEFT JOIN rules AS r ON r.kind = w.kind AND substr(w.key, 1, length(r.prefix)) = r.prefix
     WHERE (r.at_once IS NULL OR {_RUNNING} < r.at_once)
       AND (r.rate IS NULL OR w.line <> w.key
            OR (SELECT count(*) {_STARTS_OF_KEY} + CAST(:soon AS double precision)) < r.rate)"""

_RULE_COLUMNS = {"kind": "text", "prefix": "text", "at_once": "bigint", "rate": "bigint", "period": "double precision"}


class Rule(NamedTuple):
    """The numbers of a `Limit`: `at_once` concurrent calls, and `rate` starts within `period` seconds."""

    at_once: int | None
    rate: int | None
    period: float

    def free_slots(self, running: int) -> int:
        """Return how many more calls the concurrency limit allows while `running` calls run."""
        if self.at_once is None:
            return MOST
        return max(0, self.at_once - running)

    def room(self, running: int, recent: int) -> int:
        """Return how many calls can start now, given `running` calls and `recent` starts within the period."""
        free_slots = self.free_slots(running)
        if self.rate is None:
            return min(free_slots, MOST)
        return min(free_slots, max(0, self.rate - recent))


class Slot(NamedTuple):
    """Identifies the row in `starts` of a call that has started. `token` tells the deliveries of one message apart."""

    key: str
    token: str
    queue: str
    id: int


class Backlog(NamedTuple):
    """The calls of one task and queue that wait for one limit key. At least one of them has not been woken."""

    parked_key: str
    """The value of `parked.key`: the key of the limit, with the prefix `RESUMING` for calls that resume."""
    queue: str
    task: str
    woken: int
    """The number of calls that were woken, and have not started yet."""
    woken_ago: float | None
    """Seconds since the last call was woken."""
    running: int
    recent: int
    """The number of starts within the period of the rate limit."""
    rate_frees_in: float | None
    """Seconds until the oldest of these starts no longer counts."""

    @property
    def key(self) -> str:
        """The key of the limit, without the prefix `RESUMING`."""
        return self.parked_key.removeprefix(RESUMING)

    def can_wake(self, rule: Rule) -> bool:
        """Whether the limit lets more of these calls run than have been woken."""
        if self.parked_key.startswith(RESUMING):  # a rate limit does not count these calls
            return rule.free_slots(self.running) > self.woken
        return rule.room(self.running, self.recent) > self.woken


class Starts(Table):
    """Reads and writes the table `starts`, and reads the rows of `parked` whose calls wait for a limit."""

    name = "starts"

    def add(self, slots: Mapping[Slot, Rule], *, resumes: bool) -> None:
        """Record that a call runs. If the call resumes, `started_at` is 0, so that no rate limit counts its rows."""
        self._change(_insert(len(slots)), **_slot_binds(slots, resumes=resumes))

    def add_if_free(self, call: CallId, slots: Mapping[Slot, Rule]) -> bool:
        """Record the start of a call and delete its row in `parked`, if its limits have room. Lock the keys first.

        The room must suffice for the older calls of its queue too. This also returns False if lost slots fill a limit,
        if the call has a slot from an earlier delivery, or if the call or one that waits for a key may resume.
        """
        insert = _insert_if_free(tuple(slots.values()))
        binds = _slot_binds(slots, resumes=False)
        if self._stores.backend.can_write_in_with_clause:
            text = f"WITH added AS ({insert} RETURNING 1), unparked AS ({_UNPARK_ADDED}) SELECT 1 FROM added"
            return bool(self._returning(text, **binds))
        added = self._returning(f"{insert} RETURNING EXISTS (SELECT 1 FROM {{parked}} WHERE {OF_CALL})", **binds)
        if any(was_parked for (was_parked,) in added):
            Parked(self._stores).delete(call.queue, [call.id])
        return bool(added)

    def recent(self, key: str, period: float) -> int:
        """Return the number of starts of a key in the last `period` seconds."""
        return int(self._read(_RECENT, key=key, period=period)[0][0])

    def resuming(self, queue: str, ids: Sequence[int]) -> set[int]:
        """Return the `ids` of the calls that resume or run undos. Ask before `admit` deletes their rows in `parked`."""
        return {id for (id,) in self._read(_RESUMING, queue=queue, ids=ids)}

    def keys_with_lost_slots(self) -> list[str]:
        """Return the keys with a slot whose message no worker has leased."""
        return [key for (key,) in self._read(f"SELECT DISTINCT key {_SLOTS} AND {self._is_lost()}")]

    def free_lost(self, key: str) -> list[Slot]:
        """Free the slots of a key whose leases have ended. Returns the slots that are still occupied."""
        slots = self._slots(key)
        revoked = []
        for slot, is_lost in slots.items():
            if is_lost:
                # Revoke the lease first, so that a frozen worker cannot renew it.
                is_revoked = internals(self._stores.queue(slot.queue)).end_lapsed(slot.id)
                if is_revoked:
                    revoked.append(slot)
        if not revoked:
            return list(slots)
        slots = self._slots(key)  # a worker can have renewed its lease since the first read
        still_lost = [slot for slot in revoked if slots.get(slot)]
        self.free(still_lost)
        return [slot for slot in slots if slot not in still_lost]

    def free(self, slots: Sequence[Slot]) -> None:
        """Free slots, in the order in which all transactions lock them. A row stays while a rate limit counts it.

        This skips a slot that another transaction is freeing. After a rollback, `free_lost` finds that slot.
        """
        for slot in sorted(slots, key=lambda slot: lock_order(slot.key)):
            deleted = self._change(_DELETE_SLOT, key=slot.key, token=slot.token)
            if not deleted:
                self._change(_KEEP_ONLY_START, key=slot.key, token=slot.token)

    def free_calls(self, queue: str, ids: Sequence[int]) -> None:
        """Free all slots that these calls occupy."""
        rows = self._read(f"SELECT {_SLOT} {_SLOTS} AND {OF_CALLS}", queue=queue, ids=ids)
        self.free([Slot(*row) for row in rows])

    def delete_old(self) -> None:
        """Delete the rows that no limit counts any more. The row of a running call stays, because views count it."""
        self._delete_where(f"has_place = FALSE AND kept_until <= <now> AND {self._is_lost(if_unknown=True)}")

    def backlogs(self, rules: Mapping[tuple[str, str], Rule], soon: float) -> list[Backlog]:
        """Return the groups of waiting calls that may soon be able to run, with one statement.

        This skips a key whose concurrency limit is full, or whose rate limit allows no start within `soon` seconds.
        `rules`: the limits, by the name of a task and the prefix of their keys.
        """
        rules_sql, binds = _as_values(rules)
        has_left = self._is_absent("p.queue", "p.message_id", "messages")
        text = _BACKLOGS.replace("<rules>", rules_sql).replace("<has left>", has_left)
        text = text.replace("<is lost>", self._is_lost())
        backlogs = [Backlog(*row) for row in self._read(text, soon=soon, **binds)]
        return [backlog for backlog in backlogs if backlog.queue in self._stores.names]

    def _slots(self, key: str) -> dict[Slot, bool]:
        """Return the occupied slots of a key, each with whether it is lost."""
        rows = self._read(f"SELECT {_SLOT}, {self._is_lost()} {_SLOTS} AND {_KEY}", key=key)
        return {Slot(*row[:-1]): bool(row[-1]) for row in rows}

    def _is_lost(self, *, if_unknown: bool = False) -> str:
        """Return the SQL condition that no worker has leased the message of a row in `starts`.

        `if_unknown`: the result for a queue that this process does not know.
        """
        given_back = self._sql["<given back>"].text
        cases = []
        for name in self._stores.names:
            key, [messages, side_table] = self._stores.tables_of(name, "messages", "given_back")
            if key == "id":  # a localqueue
                state = states.in_localqueue("<now> * 1000", given_back.replace("{given_back}", side_table))
            else:
                state = states.in_transport("<now>")
            is_leased = f"SELECT 1 FROM {messages} AS m WHERE m.{key} = {{starts}}.message_id AND {state} = 'in flight'"
            cases.append(f"WHEN '{name}' THEN ({is_leased}) IS NULL")
        return f"CASE {{starts}}.queue {' '.join(cases)} ELSE 1 = {if_unknown:d} END"


@cache
def _insert(count: int) -> str:
    """Return the INSERT of the rows of one call under `count` limits. `_slot_binds` returns its parameters."""
    rows = " UNION ALL ".join(
        f"""SELECT CAST(:key{number} AS text) AS key, CAST(:token{number} AS text) AS token,
                   CAST(:has_place{number} AS boolean) AS has_place,
                   CAST(:period{number} AS double precision) AS period"""
        for number in range(count)
    )
    return f"""
    INSERT INTO {{starts}} (key, token, queue, message_id, has_place, started_at, kept_until)
    SELECT r.key, r.token, CAST(:queue AS text), CAST(:id AS bigint), r.has_place, t.now, t.now + r.period
      FROM (SELECT CASE WHEN CAST(:resumes AS boolean) THEN 0 ELSE <now> END AS now) AS t, ({rows}) AS r"""


@cache
def _insert_if_free(rules: tuple[Rule, ...]) -> str:
    """Return an `_insert` that adds no row unless the call is a new start, and each of these limits has room."""
    conditions = [_has_room(number, rule) for number, rule in enumerate(rules)]
    return f"{_insert(len(rules))} WHERE {DOES_NOT_RESUME} AND {' AND '.join(conditions)}"


def _has_room(number: int, rule: Rule) -> str:
    """Return the SQL condition that a limit has room for the call, and for the older calls of its queue that wait.

    `number` is the limit's position among the call's limits, with which the names of its parameters end.
    """
    key = f"CAST(:key{number} AS text)"
    # The order makes PostgreSQL read a few entries of the index, and not the whole backlog of another key.
    older = f"""(SELECT count(*) FROM (
        SELECT key, queue, message_id FROM {{parked}}
         WHERE reason = 'limit' AND (key, queue) >= ({key}, CAST(:queue AS text))
         ORDER BY key, queue, message_id LIMIT {MOST_AHEAD}) AS p
         WHERE key = {key} AND queue = CAST(:queue AS text) AND message_id < CAST(:id AS bigint))"""
    rooms = [str(MOST_AHEAD)]
    if rule.at_once is not None:
        # If the call still has a slot from an earlier delivery, the room is 0, so that the full check frees that slot.
        rooms.append(f"""(SELECT CASE count(CASE WHEN {OF_CALL} THEN 1 END)
                                   WHEN 0 THEN CAST(:at_once{number} AS bigint) - count(*) ELSE 0 END
                            {_SLOTS} AND key = {key})""")
    if rule.rate is not None:
        rooms.append(f"""(SELECT CAST(:rate{number} AS bigint) - count(*) FROM {{starts}}
                           WHERE key = {key} AND started_at > <now> - CAST(:period{number} AS double precision))""")
    any_resumes = any_waits(f"('{RESUMING}' || {key})")
    return f"NOT {any_resumes} AND {older} < <least>({', '.join(rooms)})"


def _slot_binds(slots: Mapping[Slot, Rule], *, resumes: bool) -> dict[str, Any]:
    """Return the parameters of `_insert` and `_has_room` for the slots of one call."""
    binds: dict[str, Any] = {"resumes": resumes}
    for number, (slot, rule) in enumerate(slots.items()):
        binds |= {
            "queue": slot.queue,
            "id": slot.id,
            f"key{number}": slot.key,
            f"token{number}": slot.token,
            f"has_place{number}": rule.at_once is not None,
            f"period{number}": 0 if resumes or rule.rate is None else rule.period,
            f"at_once{number}": rule.at_once,
            f"rate{number}": rule.rate,
        }
    return binds


def _as_values(rules: Mapping[tuple[str, str], Rule]) -> tuple[str, dict[str, Any]]:
    """Return the rows of a VALUES clause with `_RULE_COLUMNS`, and their parameters."""
    if not rules:  # VALUES needs a row
        rules = {("", ""): Rule(None, None, 0)}
    rows = []
    binds = {}
    for number, ((task, prefix), rule) in enumerate(rules.items()):
        casts = [f"CAST(:{column}{number} AS {type})" for column, type in _RULE_COLUMNS.items()]
        rows.append(f"({', '.join(casts)})")
        for column, value in zip(_RULE_COLUMNS, (task, prefix, *rule), strict=True):
            binds[f"{column}{number}"] = value
    return ", ".join(rows), binds
