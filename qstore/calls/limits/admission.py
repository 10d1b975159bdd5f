"""Decides which calls can start under concurrency limits and rate limits. The oldest calls of a key start first.

Each decision is made under the lock of the limit's key. `keys.py` has the form of these keys. A running call
occupies one *slot* of a concurrency limit. The slot is *lost* if the call's lease has ended without freeing it. A call
*resumes* when it continues after a sleep or a wait: it then needs a slot, but a rate limit does not count it as a
start. This module has no SQL: `shared.py` has the statements that all databases share, and `interface.py` lists the
operations that each database has in a module of its own.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from qstore.backends.database.dialect import Dialect
from qstore.calls.limits.databases import operations_of
from qstore.calls.limits.keys import TOKEN_LENGTH, fitted_token
from qstore.calls.limits.locks import LimitLocks
from qstore.calls.limits.rules import Rule, Slot
from qstore.calls.limits.shared import Starts
from qstore.calls.parking import RESUMING, ParkedCall
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores


@dataclass(frozen=True, slots=True)
class LimitQueue:
    """The calls that share a limit and the value of its parameter."""

    key: str
    rule: Rule
    waits_for: str = ""
    """The words with which views say what a parked call waits for."""

    def allows(self, stores: CallStores, call: CallId, *, resumes: bool) -> bool:
        """Return whether a call can run after the older calls of its queue. This locks the key and frees lost slots."""
        if resumes and self.rule.at_once is None:
            return True
        has_lock = LimitLocks(stores).take(self.key)
        if not has_lock:
            return False
        starts = Starts(stores)
        occupied = self._free_lost_slots(starts)
        of_earlier_deliveries = [slot for slot in occupied if (slot.queue, slot.id) == call]
        starts.free(of_earlier_deliveries)
        free_slots, free_starts = self._room(starts, len(occupied) - len(of_earlier_deliveries))
        room = free_slots if resumes else free_starts
        if not room:
            return False
        oldest = operations_of(stores).oldest_waiters(self.key, call.queue, starting=free_starts, resuming=free_slots)
        older = [waiter for waiter in oldest if waiter.id < call.id]
        if len(older) >= free_slots:
            return False
        if resumes:
            return True
        older_starts = sum(not waiter.resumes for waiter in older)
        return older_starts < free_starts

    def wake(self, stores: CallStores) -> list[CallId]:
        """Wake the oldest calls of each queue, as many as can run. The caller must notify the other workers."""
        woken = LimitLocks(stores).take_and_wake(self.key, self.rule)
        if woken is not None:
            return woken
        return stores.transaction(partial(self._wake_in_transaction, frees_lost_slots=False))

    def free_lost_and_wake(self, stores: CallStores) -> list[CallId]:
        """In a transaction, free the lost slots, and then wake the calls that can run."""
        return self._wake_in_transaction(stores, frees_lost_slots=True)

    def slot(self, sql: Dialect, token: str, call: CallId) -> Slot:
        """Return the slot of one delivery of a call."""
        with_rule = token.ljust(TOKEN_LENGTH) + json.dumps(self.rule)
        return Slot(self.key, fitted_token(with_rule, sql.longest_token), *call)

    def reason(self, task: str, *, resumes: bool) -> ParkedCall:
        """Return the row in `parked` for a call that waits for this limit."""
        key = RESUMING + self.key if resumes else self.key
        return ParkedCall(task, "limit", key, self.waits_for)

    def _wake_in_transaction(self, stores: CallStores, *, frees_lost_slots: bool) -> list[CallId]:
        """Lock the key, and wake the calls that can run. With `frees_lost_slots`, free these slots in between."""
        has_lock = LimitLocks(stores).take(self.key)
        if not has_lock:  # a later poll wakes the calls
            return []
        if frees_lost_slots:
            self._free_lost_slots(Starts(stores))
        return operations_of(stores).wake(self.key, self.rule)

    def _room(self, starts: Starts, running: int) -> tuple[int, int]:
        """Return how many more calls can run, and how many of them can be new starts under the rate limit."""
        rule = self.rule
        free_slots = rule.free_slots(running)
        recent = 0
        if rule.rate is not None and free_slots:
            recent = starts.recent(self.key, rule.period)
        return free_slots, rule.room(running, recent)

    def _free_lost_slots(self, starts: Starts) -> list[Slot]:
        """Free the lost slots, and return the slots that are still occupied."""
        if self.rule.at_once is None:
            return []
        return starts.free_lost(self.key)


def admit_if_free(stores: CallStores, limits: Sequence[LimitQueue], call: CallId, token: str) -> bool:
    """Lock the keys of a call's limits, and record its start with one statement if all of them clearly have room.

    False is no refusal: nothing was written, and `admit` has to decide. `token` identifies this delivery of the call.
    """
    locks = LimitLocks(stores)
    for limit in limits:
        # A call that resumes must not wait for the lock of a rate limit.
        has_lock = locks.take(limit.key, unless_resuming=call)
        if not has_lock:
            return False
    return operations_of(stores).add_if_free(call, _slots(stores.sql, limits, call, token))


def admit(
    stores: CallStores, limits: Sequence[LimitQueue], call: CallId, token: str, *, resumes: bool
) -> LimitQueue | None:
    """Count a call as started under all of its limits, or under none. Returns the first limit that is full, or None."""
    for limit in limits:
        has_room = limit.allows(stores, call, resumes=resumes)
        if not has_room:
            return limit
    operations_of(stores).add(call, _slots(stores.sql, limits, call, token), resumes=resumes)
    return None


def _slots(sql: Dialect, limits: Sequence[LimitQueue], call: CallId, token: str) -> dict[Slot, Rule]:
    """Return the slot that a delivery of a call takes under each limit, with the limit's numbers."""
    return {limit.slot(sql, token, call): limit.rule for limit in limits}
