"""The *sweep* of a worker: it repairs what a crash or another program has left, and deletes old rows."""

from functools import partial

from qstore.calls.dependencies import wake_lost
from qstore.calls.limits.locks import LimitLocks, despite_locked_limit
from qstore.calls.limits.shared import Starts
from qstore.calls.parking import Parked
from qstore.calls.steps import Steps
from qstore.calls.steps.signals import Signals
from qstore.calls.stores import CallStores, by_queue, in_batches
from qstore.queues.internals import internals


def repair(stores: CallStores, *, has_rows: bool) -> set[str]:
    """Free lost slots, delete old starts and signals, and wake the calls that are stuck. Returns their queues.

    `has_rows`: whether the tables of parked calls, steps, starts and signals have any rows to check.
    """
    unblocked = set[str]()
    if has_rows:
        starts = Starts(stores)
        for key in starts.keys_with_lost_slots():
            despite_locked_limit(stores.transaction, partial(_free_lost, key=key))
        starts.delete_old()
        Signals(stores).delete_old()
        # On a server, a redrive does not see a call that is parked before the redrive commits.
        for name in stores.names:
            has_unblocked = internals(stores.queue(name)).unblock_groups()
            if has_unblocked:
                unblocked.add(name)
    return wake_lost(stores) | unblocked


def delete_orphans(stores: CallStores) -> None:
    """Delete the steps and the rows in `parked` of calls that no longer exist. No other call waits for this."""
    for table in (Parked(stores), Steps(stores)):
        for queue, orphans in by_queue(table.orphans()).items():
            for ids in in_batches(orphans, 1000):
                table.delete(queue, ids)


def _free_lost(stores: CallStores, key: str) -> None:
    """Free the slots of a limit's key whose calls have lost their leases, unless the key stays locked."""
    has_lock = LimitLocks(stores).take(key)
    if has_lock:
        Starts(stores).free_lost(key)
