"""The operations of limits that differ between the databases. `sqlite`, `postgresql` and `mysql` implement them.

The *waiters* of a key are the calls that are parked because its limit was reached. Each queue has its own waiters,
which are ordered by their ids. A waiter either waits to start, or waits to resume after a sleep. `admission.py`
explains the terms *slot* and *resume*.

To wake a waiter is to end the delay of its message. This reserves no slot: `admission.py` checks the limit again when a
worker has claimed the message. A woken call remains a waiter until it starts, so that newer calls do not overtake it.

A worker runs the wake-up after it has committed the freeing of a slot or the parking of a call. So if one worker frees
a slot while another parks a call, the later of their two wake-ups sees both changes. The same holds if the
freeing and its wake-up share a transaction that keeps the lock of the key.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from qstore.backends.sql import statement_of
from qstore.calls.limits.rules import Rule, Slot, Waiter
from qstore.calls.stored import CallId
from qstore.calls.stores import Table


class LimitOperations(Table, ABC):
    """Locks keys, adds starts and wakes waiters on one kind of database. Call the locks through `LimitLocks`."""

    @abstractmethod
    def lock(self, key: str, seconds: float, unless_resuming: CallId | None) -> bool:
        """Lock a key until the transaction ends. After `seconds`, this fails with a lock timeout or KeyLocked.

        `unless_resuming`: if this call may resume, do not wait for the lock. The result can then be False.
        """

    @abstractmethod
    def try_lock(self, key: str) -> bool:
        """Lock a key if it is free. Otherwise, return False or raise KeyLocked."""

    @abstractmethod
    def add(self, call: CallId, slots: Mapping[Slot, Rule], *, resumes: bool) -> None:
        """Delete the row of a call in `parked`, and record that the call runs.

        If the call resumes, `started_at` is 0, so that no rate limit counts its rows.
        """

    @abstractmethod
    def add_if_free(self, call: CallId, slots: Mapping[Slot, Rule]) -> bool:
        """Record the start of a call and delete its row in `parked`, if its limits have room. Lock the keys first.

        The room must suffice for the older calls of its queue too. This also returns False if lost slots fill a limit,
        if the call has a slot from an earlier delivery, or if the call or one that waits for a key may resume.
        """

    @abstractmethod
    def oldest_waiters(self, key: str, queue: str, *, starting: int, resuming: int) -> list[Waiter]:
        """Return the oldest waiters in a queue: at most `starting` that wait to start, and `resuming` that resume.

        This skips a waiter whose message is gone, and a waiter that is asleep if another transaction has locked it.
        """

    @abstractmethod
    def wake(self, key: str, rule: Rule) -> list[CallId]:
        """In a transaction that has locked the key, wake the oldest waiters of each queue, as many as can run.

        Waiters that were woken earlier count too, but are not returned.
        """

    @abstractmethod
    def lock_and_wake(self, key: str, rule: Rule, seconds: float) -> list[CallId] | None:
        """Do the work of `lock` and `wake` with one statement, which needs no transaction and notifies no process.

        Returns None, and runs nothing, if the database has no such statement.
        """

    def _lock_key(self, text: str, **binds: Any) -> bool:
        return self._database.write(lambda tx: tx.lock_key(statement_of(text), **self._bound(tx, binds)))


def slot_binds(slots: Mapping[Slot, Rule], *, resumes: bool) -> dict[str, Any]:
    """Return the parameters of `add` and `add_if_free`. Those of a limit end with its position among the `slots`."""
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
