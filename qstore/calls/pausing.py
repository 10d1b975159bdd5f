"""Pauses and resumes one task, in all queues of a mount.

The pause is a row in `pauses`, whose column `queue` has the *key* of the task: `task:NAME`. A worker that claims a call
of that task parks it, with the reason `pause` and the same key. `resume` wakes these calls. The polls of the workers
wake those that it has missed, because they were locked, or were parked just then.
"""

import json
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from difflib import get_close_matches
from functools import partial
from typing import NamedTuple

from qstore.activity import operations
from qstore.activity.changes import Change
from qstore.activity.records import LONGEST_ERROR, TASK_PAUSE
from qstore.backends.writes import let_others_write
from qstore.calls.parking import RESUMING, Parked, ParkedCall, by_reason, is_asleep
from qstore.calls.stores import CallStores, of_calls
from qstore.common.validation import check_text
from qstore.errors import InvalidInput, short_repr
from qstore.queues.ids import LOWEST_ID
from qstore.repository.connections import joins_transaction

BATCH = 1000
"""The most calls of one queue that a transaction wakes."""

_RESUMES = 1
"""The value of `parked.witness` for a paused call that continues an earlier run."""


def key_of(task: str) -> str:
    """Return the key of a task's pause."""
    return TASK_PAUSE + task


def paused_key(pauses: Collection[str], names: Iterable[str]) -> str | None:
    """Return the first key among `pauses` that belongs to one of the names of a task."""
    return next((key for key in map(key_of, names) if key in pauses), None)


def row_for(task: str, key: str, *, resumes: bool) -> ParkedCall:
    """Return the row in `parked` for a paused call. `resumes`: a rate limit has already counted its start."""
    waits_for = f"the end of the pause of the task {key.removeprefix(TASK_PAUSE)}"
    return ParkedCall(task, "pause", key, waits_for, _RESUMES if resumes else None)


def pause(stores: CallStores, task: str, reason: str) -> None:
    """Pause a task. A paused task keeps the time of its pause, and without a new `reason` also its reason."""
    reason = check_text("reason", reason, at_most=LONGEST_ERROR, or_empty=True)
    activity = stores.activity
    activity.require_calls()
    database = activity._database
    database.write(activity._operations.pause, stores.sql, key_of(task), reason, str(database))


def resume(stores: CallStores, names: Sequence[str]) -> bool:
    """End the pause of a task under each of its names, and wake its calls. Returns whether it was paused.

    The oldest calls are woken together with the end of the pause, so that no newer call starts before them. Unless the
    stores are bound to a transaction, each further batch has its own.
    """
    stores.activity.require_calls()
    keys = [key_of(name) for name in names]
    cursors = [_Cursor(key, queue) for key in keys for queue in stores.names]

    def end_pause(stores: CallStores) -> tuple[bool, _Woken]:
        stores.begin_writing()
        was_paused = False
        for key in keys:
            was_paused |= stores.activity._database.write(operations.resume, stores.sql, key)
        return was_paused, _wake_batches(stores, cursors)

    began = time.monotonic()
    was_paused, woken = stores.transaction(end_pause)
    has_own_transactions = not joins_transaction(stores.queue(stores.names[0]))
    while woken.rest:
        if has_own_transactions:
            let_others_write(stores.engine, time.monotonic() - began)
        began = time.monotonic()
        woken = stores.transaction(partial(_wake_batches, cursors=woken.rest))
    return was_paused


def wake_resumed(stores: CallStores) -> set[str]:
    """Wake the oldest calls that are parked for a pause which has ended. Returns their queues."""
    keys = list(PausedCalls(stores).resumed_keys())
    woken = _Woken(set(), [_Cursor(key, queue) for key in keys for queue in stores.names])
    while woken.rest and not woken.queues:  # a whole batch can be locked
        woken = stores.transaction(partial(_wake_batches, cursors=woken.rest))
    return woken.queues


def refuse_unknown(stores: CallStores, task: str, known: Iterable[str] = ()) -> None:
    """Raise InvalidInput for a name that is neither `known` nor one that a worker has reported, as after a typo."""
    stores.activity.require_calls()
    names = {*known, *PausedCalls(stores).tasks_of_workers()}
    if not names or task in names:
        return
    similar = get_close_matches(task, names, n=1)
    hint = f". Did you mean {short_repr(similar[0])}?" if similar else ""
    raise InvalidInput("task", f"expected the name of a task, found {short_repr(task)}, which no worker knows{hint}")


class _Cursor(NamedTuple):
    """Stands for the parked calls of one pause and queue whose ids are above `after`."""

    key: str
    queue: str
    after: int = LOWEST_ID


class _Woken(NamedTuple):
    """The queues in which calls were woken, and the calls that are left for further batches."""

    queues: set[str]
    rest: list[_Cursor]


def _wake_batches(stores: CallStores, cursors: Sequence[_Cursor]) -> _Woken:
    """Wake the oldest calls of each cursor."""
    table = PausedCalls(stores)
    woken = _Woken(set(), [])
    for cursor in cursors:
        ids = table.oldest(*cursor)
        if not ids:
            continue
        count = table.unpark(cursor.queue, ids)
        if count:
            woken.queues.add(cursor.queue)
        if len(ids) == BATCH:
            woken.rest.append(cursor._replace(after=ids[-1]))
    return woken


class PausedCalls(Parked):
    """Reads and writes the rows of `parked` whose calls wait for the end of a pause."""

    def oldest(self, key: str, queue: str, after: int) -> list[int]:
        """Return the lowest ids above `after` of a batch of the calls that are parked for a pause."""
        sql = self._sql
        query = f"""
        SELECT message_id FROM {by_reason(sql)}
         WHERE reason = 'pause' AND p.key = {sql.as_text(":key")} AND queue = {sql.as_text(":queue")}
           AND message_id > {sql.as_bigint(":after")}
         ORDER BY message_id LIMIT {BATCH}"""
        return [id for (id,) in self._read(query, key=key, queue=queue, after=after)]

    def unpark(self, queue: str, ids: Sequence[int]) -> int:
        """Make paused calls due, except those that another transaction has locked. Returns their number.

        Only a call that continues an earlier run keeps a row, as after a sleep: limits tell such calls by their rows.
        """
        sql = self._sql
        is_new = self._can_change(queue, "reason = 'pause' AND witness IS NULL")
        resumes = self._can_change(queue, "reason = 'pause' AND witness IS NOT NULL")
        as_after_sleep = f"reason = 'sleep', {sql.key_column} = '', witness = NULL, until = {sql.now} - 0.001"
        deleted = self._apply(Change(self.name, is_new, returning="message_id"), queue=queue, ids=ids)
        kept = self._apply(Change(self.name, resumes, as_after_sleep, returning="message_id"), queue=queue, ids=ids)
        unparked = sorted(id for (id,) in (*deleted, *kept))
        if unparked:
            self._stores.queue(queue).make_due(unparked)
        return len(unparked)

    def take_from_limit(self, queue: str, limit_key: str, task: str, key: str) -> None:
        """Let a batch of the calls of a paused task that wait for a limit wait for the pause `key` instead.

        Otherwise, the limit would wake them one by one, and the calls of other tasks under that limit would wait.
        """
        sql = self._sql
        waits = f"reason = 'limit' AND p.key = {sql.as_text(':limit')} AND {is_asleep(sql)}"
        query = f"""
        SELECT message_id FROM {by_reason(sql)}
         WHERE {waits} AND queue = {sql.as_text(":queue")} AND kind = {sql.as_text(":task")}
         ORDER BY message_id LIMIT {BATCH}"""
        assignments = f"""reason = 'pause', {sql.key_column} = {sql.as_text(":key")},
            waits_for = {sql.as_text(":waits_for")}, witness = {sql.as_bigint(":witness")}"""
        change = Change(self.name, self._can_change(queue, waits), assignments)
        for limit, resumes in ((limit_key, False), (RESUMING + limit_key, True)):
            ids = [id for (id,) in self._read(query, limit=limit, queue=queue, task=task)]
            if ids:
                row = row_for(task, key, resumes=resumes)
                self._apply(
                    change, limit=limit, queue=queue, ids=ids, key=key, waits_for=row.waits_for, witness=row.witness
                )

    def own_waits(self, queue: str, ids: Sequence[int]) -> dict[int, float]:
        """Return the seconds that are left for those of these calls that still sleep, or wait for a signal or a call.

        A worker gets such a call after `make_due`, or after a redrive in its group. A pause must leave its row, because
        that is how the call is woken.
        """
        sql = self._sql
        is_own_wait = f"CASE WHEN reason NOT IN ('limit', 'pause') THEN {is_asleep(sql)} END"
        query = f"SELECT message_id, until - {sql.now} FROM {{parked}} WHERE {of_calls(sql)} AND {is_own_wait}"
        return {id: float(seconds) for id, seconds in self._read(query, queue=queue, ids=ids)}

    def resumed_keys(self) -> Iterator[str]:
        """Yield the keys of ended pauses for which calls are parked. This runs one statement for each key."""
        sql = self._sql
        keys = f"SELECT p.key FROM {by_reason(sql)} WHERE reason = 'pause'"
        query = f"""
        SELECT next_key, (SELECT 1 FROM {{pauses}} WHERE queue = k.next_key), ({keys} ORDER BY p.key DESC LIMIT 1)
          FROM (SELECT p.key AS next_key FROM {by_reason(sql)}
                 WHERE reason = 'pause' AND p.key > {sql.as_text(":after")} ORDER BY p.key LIMIT 1) AS k"""
        key = ""
        while rows := self._read(query, after=key):
            [(key, is_paused, last_key)] = rows
            if not is_paused:
                yield key
            if key == last_key:
                return

    def tasks_of_workers(self) -> set[str]:
        """Return the names of the tasks that the recorded workers know."""
        rows = self._read("SELECT kinds FROM {workers} WHERE kinds IS NOT NULL")
        return {name for (kinds,) in rows for name in json.loads(kinds)}

    def _can_change(self, queue: str, condition: str) -> str:
        """Return the condition that chooses rows of the calls `:ids`, and locks their messages."""
        listed = of_calls(self._sql)
        # CASE keeps PostgreSQL from locking the messages of other rows.
        return f"{listed} AND CASE WHEN {listed} AND {condition} THEN {self._gets_lock(queue, 'p.message_id')} END"
