"""Finds and wakes the *waiters* of a limit's key: the calls that are parked because the limit was reached.

Each queue has its own waiters, which are ordered by their ids. A waiter either waits to start, or waits to resume after
a sleep. `shared.py` explains the terms *slot* and *resume*.

To wake a waiter is to end the delay of its message. This reserves no slot: `admission.py` checks the limit again when a
worker has claimed the message. A woken call remains a waiter until it starts, so that newer calls do not overtake it.

A worker runs the wake-up after it has committed the freeing of a slot or the parking of a call. So if one worker frees
a slot while another parks a call, the later of their two wake-ups sees both changes. The same holds if the
freeing and its wake-up share a transaction that keeps the lock of the key.
"""

from __future__ import annotations

from functools import cache, partial
from typing import NamedTuple

from qstore.backends.database.dialect import Dialect, ReturningDialect, with_returning
from qstore.calls.limits.locks import LimitLocks
from qstore.calls.limits.rules import MOST, Rule
from qstore.calls.limits.shared import recent_sql
from qstore.calls.parking import RESUMING, Parked, any_waits, by_reason, is_asleep, waits_for_limit
from qstore.calls.stored import CallId
from qstore.calls.stores import Table, by_queue
from qstore.queues.internals import internals


class Waiter(NamedTuple):
    """A call that waits for a limit. It can have been woken already."""

    id: int
    resumes: bool


class LimitWaiters(Table):
    """Reads and wakes the rows of `parked` whose calls wait for a limit."""

    def oldest(self, key: str, queue: str, *, starting: int, resuming: int) -> list[Waiter]:
        """Return the oldest waiters in a queue: at most `starting` that wait to start, and `resuming` that resume."""
        sql = with_returning(self._sql)
        if sql is None:
            text = self._select_by_index(queue)
        else:
            text = self._select_oldest(sql, queue, sql.bigint(":starting"), sql.bigint(":resuming"))
        rows = self._read(text, key=key, starting=starting, resuming=resuming)
        return [Waiter(id, resumes=parked_key != key) for _, id, parked_key, _ in rows]

    def wake(self, key: str, rule: Rule) -> list[CallId]:
        """In a transaction that has locked the key, wake the oldest calls of each queue, as many as can run."""
        sql = with_returning(self._sql)
        if sql is None:
            return self._read_and_wake(key, rule)
        text = self._stores.cached_sql(partial(self._wake_sql, sql, rule), "wake", rule)
        woken = [CallId(*row) for row in self._returning(text, key=key, **rule._asdict())]
        for queue, ids in by_queue(woken).items():
            self._stores.queue(queue).make_due(ids)
        return woken

    def lock_and_wake(self, sql: ReturningDialect, key: str, rule: Rule) -> list[CallId]:
        """Lock the key and wake its oldest waiters, with one statement. Call this only if `LimitLocks.can_wait`.

        The statement sends no notification to other processes. If the key has no waiters, it does not take the lock.
        """
        rest = self._stores.cached_sql(partial(self._wake_after_lock_sql, sql, rule), "wake after lock", rule)
        rows = LimitLocks(self._stores).take_in_statement(key, rest, only_if=_has_waiters(self._sql), **rule._asdict())
        return [CallId(*row) for row in rows]

    def _read_and_wake(self, key: str, rule: Rule) -> list[CallId]:
        """Do the work of `wake` with several statements."""
        sql = self._sql
        query = f"SELECT {_room(sql, rule)} {sql.no_table} WHERE {_has_waiters(sql)}"
        rows = self._read(query, key=key, **rule._asdict())
        slots, starts = rows[0] if rows else (0, 0)
        if slots <= 0:
            return []
        query = " UNION ALL ".join(map(self._select_by_index, self._stores.names))
        rows = self._read(query, key=key, starting=max(0, min(slots, starts)), resuming=slots)
        asleep = {CallId(queue, id) for queue, id, _, is_asleep in rows if is_asleep}
        ids_by_queue = by_queue((queue, id) for queue, id, *_ in rows)
        oldest = [CallId(queue, id) for queue, ids in ids_by_queue.items() for id in ids[:slots]]
        woken = [call for call in oldest if call in asleep]
        Parked(self._stores).wake(woken, are_asleep=True)
        return woken

    def _select_by_index(self, queue: str) -> str:
        """As `_select_oldest`, for a planner that takes hints. The first column is the queue.

        The order names only the last column of the index. With more, the server can lock and sort all waiters.
        """
        sql = self._sql
        column, [messages] = self._stores.tables_of(queue, "messages")
        has_message = f"(SELECT 1 FROM {messages} AS m WHERE m.{column} = p.message_id) IS NOT NULL"
        return " UNION ALL ".join(
            f"""(SELECT queue, message_id, p.key, {is_asleep(sql)} FROM {by_reason(sql)}
                  WHERE {waits_for_limit(sql)} AND p.key = {key} AND queue = '{queue}'
                    AND CASE WHEN {is_asleep(sql)} THEN {self._gets_lock(queue, "p.message_id")} ELSE {has_message} END
                  ORDER BY message_id LIMIT {count})"""
            for key, count in zip(_parked_keys(sql), (":starting", ":resuming"), strict=True)
        )

    def _wake_sql(self, sql: ReturningDialect, rule: Rule) -> str:
        """Return the statement of `wake`. It changes only the table `parked`."""
        return f"WITH room AS (SELECT {_room(sql, rule)} WHERE {_has_waiters(sql)}) {self._mark_woken(sql)}"

    def _wake_after_lock_sql(self, sql: ReturningDialect, rule: Rule) -> str:
        """Return the statement of `lock_and_wake`, after the query `locked` with which its WITH clause begins."""
        make_due = [self._make_woken_due(queue, f"due{number}") for number, queue in enumerate(self._stores.names)]
        # The commit does not wait for the disk. If a crash of the server undoes it, a poll wakes the calls again.
        return f"""
            room AS MATERIALIZED (SELECT {_room(sql, rule)} FROM locked WHERE {sql.commit_without_sync}),
            woken AS ({self._mark_woken(sql)}), {", ".join(make_due)}
            SELECT queue, message_id FROM woken"""

    def _mark_woken(self, sql: ReturningDialect) -> str:
        """Return the UPDATE of `parked` that marks the oldest waiters of each queue as woken.

        The query `room` of the surrounding WITH clause gives their number. Waiters that were woken earlier count too.
        """
        free_slots = "(SELECT slots FROM room)"
        free_starts = f"(SELECT {sql.least('slots', 'starts')} FROM room)"
        to_wake = " UNION ALL ".join(
            f"""SELECT row_id FROM (
                  SELECT * FROM ({self._select_oldest(sql, queue, free_starts, free_slots)}) AS f
                   ORDER BY message_id LIMIT {_at_most(sql, free_slots)}) AS f WHERE is_asleep"""
            for queue in self._stores.names
        )
        rows = sql.unlocked_rows("{parked}", f"{sql.row_id} {sql.in_query(to_wake)} AND {is_asleep(sql)}")
        return f"UPDATE {{parked}} SET until = {sql.now} - 0.001 WHERE {rows} RETURNING queue, message_id"

    def _select_oldest(self, sql: ReturningDialect, queue: str, starting: str, resuming: str) -> str:
        """Return the query for the oldest waiters in a queue. `starting` and `resuming` are SQL for their numbers.

        The inner query sorts the parked calls whose messages still exist. The outer query locks the message of each
        call that was not woken yet, and skips the call if another transaction has that lock.
        """
        column, [messages] = self._stores.tables_of(queue, "messages")
        gets_lock = self._gets_lock(queue, "p.message_id")
        return " UNION ALL ".join(
            f"""SELECT * FROM (SELECT * FROM (
                  SELECT {sql.row_id} AS row_id, message_id, key, {is_asleep(sql)} AS is_asleep FROM {{parked}} AS p
                   WHERE {waits_for_limit(sql)} AND key = {key} AND queue = '{queue}'
                     AND (SELECT 1 FROM {messages} AS m WHERE m.{column} = p.message_id) IS NOT NULL
                   ORDER BY message_id {sql.read_lazily}) AS p
                 WHERE CASE WHEN is_asleep THEN {gets_lock} ELSE 1 = 1 END
                 ORDER BY message_id LIMIT {_at_most(sql, count)}) AS w"""
            for key, count in zip(_parked_keys(sql), (starting, resuming), strict=True)
        )

    def _make_woken_due(self, queue: str, name: str) -> str:
        """Return the part of a WITH clause that ends the delay of a queue's messages in the query `woken`."""
        _, [messages, groups] = self._stores.tables_of(queue, "messages", "groups")
        ids = f"ARRAY(SELECT message_id FROM woken WHERE queue = '{queue}')"
        text = internals(self._stores.queue(queue)).make_due_in_with(name, ids)
        return text.replace("{messages}", messages).replace("{groups}", groups)


def _parked_keys(sql: Dialect) -> tuple[str, str]:
    """Return the values of `parked.key` for the limit `:key`: of calls that wait to start, and of calls that resume."""
    key = sql.text(":key")
    return key, sql.concat(repr(RESUMING), key)


@cache
def _has_waiters(sql: Dialect) -> str:
    starting, resuming = _parked_keys(sql)
    return f"({any_waits(sql, starting)} OR {any_waits(sql, resuming)})"


def _room(sql: Dialect, rule: Rule) -> str:
    """Return the columns of the query `room`: how many more calls can run, and how many more can start."""
    slots = str(MOST)
    starts = str(MOST)
    if rule.at_once is not None:
        running = f"SELECT count(*) FROM {{starts}} AS s WHERE has_place = TRUE AND s.key = {sql.text(':key')}"
        slots = f"{sql.bigint(':at_once')} - ({running})"
    if rule.rate is not None:
        starts = f"{sql.bigint(':rate')} - ({recent_sql(sql)})"
    return f"{slots} AS slots, {starts} AS starts"


def _at_most(sql: Dialect, count: str) -> str:
    """Return the value of a LIMIT clause that takes no row if `count` is negative or NULL."""
    return sql.greatest("0", f"coalesce({count}, 0)")
