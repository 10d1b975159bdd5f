"""The statements of limits that all databases share. `interface.py` lists the others.

In the table `starts`, concurrency limits and rate limits count the calls of each key. A row stays while its call runs,
and while a rate limit counts it. `admission.py` decides which calls get a row.

A running call occupies one *slot* of a concurrency limit, and its row then has `has_place` set. A slot is *lost* if no
worker has a lease on its message any more, for example after a crash.

A call *resumes* when it continues after a sleep, a wait or a shutdown. It then needs a slot, but a rate limit does not
count it as a start.
"""

from collections.abc import Sequence
from functools import cache

from qstore.activity.changes import Change
from qstore.backends.database.dialect import Dialect
from qstore.calls.limits.keys import lock_order
from qstore.calls.limits.rules import Slot
from qstore.calls.parking import HAS_DEPENDENCIES, RESUMING
from qstore.calls.steps.undos import UNDOS
from qstore.calls.stores import Table, of_calls
from qstore.queues import states
from qstore.queues.ids import is_localqueue
from qstore.queues.internals import internals


@cache
def _recent_sql(sql: Dialect) -> str:
    """Return the query for the number of starts of `:key` in the last `:period` seconds."""
    return f"""
    SELECT count(*) FROM {{starts}}
     WHERE {sql.key_column} = {sql.as_text(":key")} AND started_at > {sql.now} - {sql.as_double(":period")}"""


_SLOT = "p.key, token, queue, message_id"


@cache
def _is_slot(sql: Dialect) -> str:
    # The commit does not wait for the disk. If a crash of the server undoes it, the slot counts as lost.
    return f"p.key = {sql.as_text(':key')} AND token = {sql.as_text(':token')} AND {sql.commit_without_sync}"


@cache
def _deleting_slot(sql: Dialect) -> Change:
    return Change("starts", f"{_is_slot(sql)} AND kept_until <= started_at")


@cache
def _keeping_only_start(sql: Dialect) -> Change:
    return Change("starts", _is_slot(sql), "has_place = FALSE")


@cache
def _resuming_sql(sql: Dialect) -> str:
    return f"""
    SELECT message_id FROM {{parked}} AS p WHERE {of_calls(sql)} AND CASE
      WHEN reason = 'limit' THEN substr(p.key, 1, 1) = '{RESUMING}'
      WHEN reason = 'pause' THEN witness IS NOT NULL
      WHEN {HAS_DEPENDENCIES} THEN EXISTS (SELECT 1 FROM {{steps}} WHERE queue = p.queue AND message_id = p.message_id)
      ELSE 1 = 1 END
    UNION ALL
    SELECT message_id FROM {{steps}}
     WHERE {of_calls(sql)} AND name = '{UNDOS.name}' AND (kind = 'cancelling' OR result IS NOT NULL)"""


class Starts(Table):
    """Reads and frees the rows of `starts`."""

    name = "starts"

    def recent(self, key: str, period: float) -> int:
        """Return the number of starts of a key in the last `period` seconds."""
        return int(self._read(_recent_sql(self._sql), key=key, period=period)[0][0])

    def resuming(self, queue: str, ids: Sequence[int]) -> set[int]:
        """Return the `ids` of the calls that resume or run undos. Ask before `admit` deletes their rows in `parked`."""
        return {id for (id,) in self._read(_resuming_sql(self._sql), queue=queue, ids=ids)}

    def keys_with_lost_slots(self) -> list[str]:
        """Return the keys with a slot whose message no worker has leased."""
        rows = self._read(f"SELECT DISTINCT p.key FROM {{starts}} AS p WHERE has_place = TRUE AND {self._is_lost()}")
        return [key for (key,) in rows]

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
        sql = self._sql
        for slot in sorted(slots, key=lambda slot: lock_order(slot.key)):
            keys = [(slot.key, slot.token, slot.queue)]
            deleted = self._apply(_deleting_slot(sql), keys, key=slot.key, token=slot.token)
            if not deleted:
                self._apply(_keeping_only_start(sql), keys, key=slot.key, token=slot.token)

    def free_calls(self, queue: str, ids: Sequence[int]) -> None:
        """Free all slots that these calls occupy."""
        query = f"SELECT {_SLOT} FROM {{starts}} AS p WHERE has_place = TRUE AND {of_calls(self._sql)}"
        rows = self._read(query, queue=queue, ids=ids)
        self.free([Slot(*row) for row in rows])

    def delete_old(self) -> None:
        """Delete the rows that no limit counts any more. The row of a running call stays, because views count it."""
        self._delete_where(f"has_place = FALSE AND kept_until <= {self._sql.now} AND {self._is_lost(if_unknown=True)}")

    def _slots(self, key: str) -> dict[Slot, bool]:
        """Return the occupied slots of a key, each with whether it is lost."""
        query = f"""
        SELECT {_SLOT}, {self._is_lost()}
          FROM {{starts}} AS p WHERE has_place = TRUE AND p.key = {self._sql.as_text(":key")}"""
        rows = self._read(query, key=key)
        return {Slot(*row[:-1]): bool(row[-1]) for row in rows}

    def _is_lost(self, *, if_unknown: bool = False) -> str:
        """Return the SQL condition that no worker has leased the message of the row `p` in `starts`.

        `if_unknown`: the result for a queue that this process does not know.
        """
        sql = self._sql
        cases = []
        for name in self._stores.names:
            key, [messages, side_table] = self._stores.tables_of(name, "messages", "given_back")
            if is_localqueue(key):
                state = states.in_localqueue(f"{sql.now} * 1000", states.given_back(sql, side_table))
            else:
                state = states.in_transport(sql.now)
            is_leased = f"SELECT 1 FROM {messages} AS m WHERE m.{key} = p.message_id AND {state} = 'in flight'"
            cases.append(f"WHEN '{name}' THEN ({is_leased}) IS NULL")
        return f"CASE p.queue {' '.join(cases)} ELSE 1 = {if_unknown:d} END"
