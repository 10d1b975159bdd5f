"""Decides whether a call can start, and what it waits for. Workers, `tasks.drain`, senders and schedules use this."""

import math
from typing import Literal, NamedTuple

from qstore.calls.deadlines import time_left
from qstore.calls.dependencies import Dependencies, is_lost
from qstore.calls.outcomes import Failure
from qstore.calls.parking import ParkedCall
from qstore.calls.steps import Steps
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores


class Readiness(NamedTuple):
    """The outcome for a call if a worker claimed it now, ignoring its limit.

    `delayed`: its dependencies have ended, but its own delay has not. `lost`: the list of its dependencies is gone.
    `cancelled`: it needs the success of a dependency that was cancelled or has expired.
    """

    state: Literal["ready", "waiting", "delayed", "lost", "expired", "cancelled"]
    time_left: float = math.inf
    """Seconds until its deadline."""
    waits_for: ParkedCall | None = None
    """With `waiting`: its pending dependencies."""
    delay: float = 0
    """With `delayed`: the seconds that are left."""
    failure: Failure | None = None
    """With `cancelled`: the dependency that has failed."""


READY = Readiness("ready")


def readiness(stores: CallStores, call: StoredCall, now: float | None = None) -> Readiness:
    """Check the deadline and the dependencies of a call, without a write. `now`: the stores' time, if it is known."""
    if call.deadline is None and not call.has_dependencies:
        return READY
    if now is None:
        now = stores.now()
    left = time_left(stores, call, now)
    if left < 0:
        return Readiness("expired", left)
    if not call.has_dependencies:
        return Readiness("ready", left)
    dependencies = Dependencies(stores)
    row = dependencies.get(call.queue, call.id)
    if row is not None:
        if is_lost(row):
            return Readiness("lost", left)
        pending, failure = dependencies.examine(row)
        if pending is not None:
            failure = dependencies.first_failure(pending)
        if failure is not None:
            return _after_failed_dependency(stores, call, failure, left)
        if pending is not None:
            return Readiness("waiting", left, waits_for=pending)
    if call.earliest_start > now:
        return Readiness("delayed", left, delay=call.earliest_start - now)
    return Readiness("ready", left)


def _after_failed_dependency(stores: CallStores, call: StoredCall, failure: Failure, left: float) -> Readiness:
    """Return `cancelled`, unless the call has begun. It then waits in `steps.wait_for`, which raises an error."""
    if Steps(stores).has_begun(call.queue, call.id):
        return Readiness("ready", left)
    return Readiness("cancelled", left, failure=failure)


def is_alive(stores: CallStores, call: StoredCall) -> bool:
    """Whether a call is running, or can still start."""
    return call.is_running or readiness(stores, call).state not in ("expired", "lost", "cancelled")
