"""Checks whether a call may start: its deadline, its dependencies, and a newer call with its key."""

from qstore.calls.causes import BY_CANCEL, Cause
from qstore.calls.deadlines import until_deadline
from qstore.calls.dependencies import PARKED_FOR, Dependencies
from qstore.calls.ending import end_calls
from qstore.calls.readiness import readiness
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores
from qstore.calls.superseding import newer_call
from qstore.tasks.steps.interruptions import Park
from qstore.worker.outcomes import Dropped, Reject, Retry

LOST_LIST = (
    "the call was sent with after=, but its list of calls is lost. A downgrade has dropped it, or an export of qstore"
    " 0.2.0 has left it out. When these calls have ended, redrive it: it then starts at once"
)


class CancelledBy(Dropped):
    """Cancels a call before its task starts, because of another call."""

    def __init__(self, cause: Cause, reason: str) -> None:
        super().__init__("cancelled", f"it has not started, because {reason}")
        self.cause = cause


def end_dropped(stores: CallStores, calls: list[StoredCall], error: Dropped) -> None:
    """End calls as cancelled or expired, as `error` says."""
    cause = error.cause if isinstance(error, CancelledBy) else BY_CANCEL
    end_calls(stores, calls, error.event or "expired", cause=cause)


def check_latest(stores: CallStores, call: StoredCall) -> None:
    """Raise Dropped if a newer call was sent with the same key and `replace=True`."""
    newer = newer_call(stores, call)
    if newer is not None:
        raise CancelledBy(Cause("newer call", newer), f"the call {newer} has newer arguments")


def check_ready(stores: CallStores, call: StoredCall, *, ignores_delay: bool = False) -> float:
    """Raise Dropped, Reject, Park or Retry unless a call may start now. Returns the seconds until its deadline.

    Dropped: the call has expired, a dependency has failed, or a newer call replaces it. Reject: its list of
    dependencies is lost. Park: a dependency has not ended. Retry: its delay has not passed.
    """
    found = readiness(stores, call)
    if found.state == "expired":
        raise Dropped("expired", "its deadline has passed")
    failure = found.failure
    if failure is not None:
        raise CancelledBy(Cause("dependency", f"{failure.queue}:{failure.id}"), str(failure))
    check_latest(stores, call)
    if found.state == "lost":
        raise Reject(LOST_LIST)
    if found.waits_for is not None:
        raise Park(stores, call, found.waits_for, until_deadline(PARKED_FOR, found.time_left))
    if call.has_dependencies:
        Dependencies(stores).remove(call.queue, call.id)
    if found.state == "delayed" and not ignores_delay:
        raise Retry(until_deadline(found.delay, found.time_left), count=False)
    return found.time_left
