"""Finds and wakes the *waiters* of a limit's key: the calls that are parked because the limit was reached.

Each queue has its own waiters, which are ordered by their ids. A waiter either waits to start, or waits to resume after
a sleep. `starts.py` explains the terms *slot* and *resume*.

To wake a waiter is to end the delay of its message. This reserves no slot: `limits.py` checks the limit again when a
worker has claimed the message. A woken call remains a waiter until it starts, so that newer calls do not overtake it.

A worker runs the wake-up after it has committed the freeing of a slot or the parking of a call. So if one worker frees
a slot while another parks a call, the later of their two wake-ups sees both changes.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from qstore.calls.limit_locks import LimitLocks
from qstore.calls.parking import IS_ASLEEP, RESUMING, WAITS_FOR_LIMIT, any_waits
from qstore.calls.starts import MOST, Rule
from qstore.calls.stored import CallId
from qstore.calls.stores import Table, by_queue
from qstore.queues.internals import internals

_KEY = "CAST(:key AS text)"
_RESUMING_KEY = f"('{RESUMING}' || {_KEY})"

_ANY_WAITS = f"({any_waits(_KEY)} OR {any_waits(_RESUMING_KEY)})"

_RUNNING = f"SELECT count(*) FROM {{starts}} WHERE has_place = TRUE AND key = {_KEY}"
_RECENT = f"""SELECT count(*) FROM {{starts}}
     WHERE key = {_KEY} AND started_at > <now> - CAST(:period AS double precision)"""

_FREE_SLOTS = "(SELECT slots FROM room)"
_FREE_STARTS = "(SELECT <least>(slots, starts) FROM room)"


class Waiter(NamedTuple):
    """A call that waits for a limit. It can have been woken already."""

    id: int
    resumes: bool


class LimitWaiters(Table):
    """Reads and wakes the rows of `parked` whose calls wait for a limit."""

    def oldest(self, key: str, queue: str, *, starting: int, resuming: int) -> list[Waiter]:
        """Return the oldest waiters in a queue: at most `starting` that wait to start, and `resuming` that resume."""
        text = self._select_oldest(queue, "CAST(:starting AS bigint)", "CAST(:resuming AS bigint)")
        rows = self._read(text, key=key, starting=starting, resuming=resuming)
        return [Waiter(id, resumes=parked_key != key) for _, id, parked_key, _ in rows]

    def wake(self, key: str, rule: Rule) -> list[CallId]:
        """In a transaction that has locked the key, wake the oldest calls of each queue, as many as can run."""
        text = self._stores.cached_sql(partial(self._wake_sql, rule), "wake", rule)
        woken = [CallId(*row) for row in self._returning(text, key=key, **rule._asdict())]
        for queue, ids in by_queue(woken).items():
            self._stores.queue(queue).make_due(ids)
        return woken

    def lock_and_wake(self, key: str, rule: Rule) -> list[CallId]:
        """Lock the key and wake its oldest waiters, with one statement. Call this only if `LimitLocks.can_wait`.

        The statement sends no notification to other processes. If the key has no waiters, it does not take the lock.
        """
        rest = self._stores.cached_sql(partial(self._wake_after_lock_sql, rule), "wake after lock", rule)
        rows = LimitLocks(self._stores).take_in_statement(key, rest, only_if=_ANY_WAITS, **rule._asdict())
        return [CallId(*row) for row in rows]

    def _wake_sql(self, rule: Rule) -> str:
        """Return the statement of `wake`. It changes only the table `parked`."""
        return f"WITH room AS (SELECT {_room(rule)} WHERE {_ANY_WAITS}) {self._mark_woken()}"

    def _wake_after_lock_sql(self, rule: Rule) -> str:
        """Return the statement of `lock_and_wake`, after the query `locked` with which its WITH clause begins."""
        make_due = [self._make_woken_due(queue, f"due{number}") for number, queue in enumerate(self._stores.names)]
        # The commit does not wait for the disk. If a crash of the server undoes it, a poll wakes the calls again.
        return f"""
            room AS MATERIALIZED (SELECT {_room(rule)} FROM locked WHERE <without sync>),
            woken AS ({self._mark_woken()}), {", ".join(make_due)}
            SELECT queue, message_id FROM woken"""

    def _mark_woken(self) -> str:
        """Return the UPDATE of `parked` that marks the oldest waiters of each queue as woken.

        The query `room` of the surrounding WITH clause gives their number. Waiters that were woken earlier count too.
        """
        to_wake = " UNION ALL ".join(
            f"""SELECT row_id FROM (
                  SELECT * FROM ({self._select_oldest(queue, _FREE_STARTS, _FREE_SLOTS)}) AS f
                   ORDER BY message_id LIMIT {_at_most(_FREE_SLOTS)}) AS f WHERE is_asleep"""
            for queue in self._stores.names
        )
        return f"""
            UPDATE {{parked}} SET until = <now> - 0.001 WHERE <row id> <in> (
              SELECT <row id> FROM {{parked}} WHERE <row id> <one of>{to_wake}</one of> AND {IS_ASLEEP} <skip locked>)
            RETURNING queue, message_id"""

    def _select_oldest(self, queue: str, starting: str, resuming: str) -> str:
        """Return the query for the oldest waiters in a queue. `starting` and `resuming` are SQL for their numbers.

        The inner query sorts the parked calls whose messages still exist. The outer query locks the message of each
        call that was not woken yet, and skips the call if another transaction has that lock.
        """
        column, [messages] = self._stores.tables_of(queue, "messages")
        gets_lock = self._gets_lock(queue, "p.message_id")
        return " UNION ALL ".join(
            f"""SELECT * FROM (SELECT * FROM (
                  SELECT <row id> AS row_id, message_id, key, {IS_ASLEEP} AS is_asleep FROM {{parked}} AS p
                   WHERE {WAITS_FOR_LIMIT} AND key = {key} AND queue = '{queue}'
                     AND (SELECT 1 FROM {messages} AS m WHERE m.{column} = p.message_id) IS NOT NULL
                   ORDER BY message_id <lazily>) AS p
                 WHERE CASE WHEN is_asleep THEN {gets_lock} ELSE 1 = 1 END
                 ORDER BY message_id LIMIT {_at_most(count)}) AS w"""
            for key, count in ((_KEY, starting), (_RESUMING_KEY, resuming))
        )

    def _make_woken_due(self, queue: str, name: str) -> str:
        """Return the part of a WITH clause that ends the delay of a queue's messages in the query `woken`."""
        _, [messages, groups] = self._stores.tables_of(queue, "messages", "groups")
        ids = f"ARRAY(SELECT message_id FROM woken WHERE queue = '{queue}')"
        text = internals(self._stores.queue(queue)).make_due_in_with(name, ids)
        return text.replace("{messages}", messages).replace("{groups}", groups)


def _room(rule: Rule) -> str:
    """Return the columns of the query `room`: how many more calls can run, and how many more can start."""
    slots = str(MOST)
    starts = str(MOST)
    if rule.at_once is not None:
        slots = f"CAST(:at_once AS bigint) - ({_RUNNING})"
    if rule.rate is not None:
        starts = f"CAST(:rate AS bigint) - ({_RECENT})"
    return f"{slots} AS slots, {starts} AS starts"


def _at_most(count: str) -> str:
    """Return the value of a LIMIT clause that takes no row if `count` is negative or NULL."""
    return f"<greatest>(0, coalesce({count}, 0))"
