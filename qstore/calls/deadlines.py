"""`expires`: a call no longer starts after its deadline, unless it has begun its steps before."""

from __future__ import annotations

import math

from qstore.calls.steps import Steps
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores

MARGIN = 0.01
"""Seconds. A call that is delayed until its deadline must be past it when a worker gets it."""


def time_left(stores: CallStores, call: StoredCall, now: float) -> float:
    """Return the seconds until the deadline of a call: negative if it has expired, and infinite without one."""
    if (deadline := call.deadline) is None:
        return math.inf
    if now > deadline and stores.activity.has_calls() and Steps(stores).has_begun(call.queue, call.id):
        return math.inf
    return deadline - now


def until_deadline(seconds: float, left: float) -> float:
    """Shorten a delay, so that a worker meets the call when it expires. `left`: the seconds until its deadline."""
    return min(seconds, left + MARGIN) if left >= 0 else 0
