"""`expires`: a call no longer starts after its deadline, unless it has begun its steps before."""

import math

from qstore.calls.steps import Steps
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores

MARGIN = 0.01
"""Seconds. A call that is delayed until its deadline must be past it when a worker gets it."""


def time_left(stores: CallStores, call: StoredCall, now: float) -> float:
    """Return the seconds until the deadline of a call: negative if it has expired, and infinite without one."""
    deadline = call.deadline
    if deadline is None:
        return math.inf
    if now > deadline and _has_begun(stores, call):
        return math.inf
    return deadline - now


def longest_delay(stores: CallStores, call: StoredCall) -> float:
    """Return the longest useful delay of a retry: until the call's deadline, or infinite if none applies."""
    if call.deadline is None or _has_begun(stores, call):
        return math.inf
    return until_deadline(math.inf, call.deadline - stores.now())


def until_deadline(seconds: float, left: float) -> float:
    """Shorten a delay, so that a worker receives the call when it expires. `left`: the seconds until its deadline."""
    if left < 0:
        return 0
    return min(seconds, left + MARGIN)


def _has_begun(stores: CallStores, call: StoredCall) -> bool:
    """Whether a call has begun a step, a sleep or a wait. Then its deadline no longer applies."""
    return stores.activity.has_calls() and Steps(stores).has_begun(call.queue, call.id)
