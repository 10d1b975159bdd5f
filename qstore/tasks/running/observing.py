"""What the middleware for traces knows of the running call, beyond its `CurrentMessage`."""

import time

from qstore.tasks.running.call import current_call


def has_waited() -> bool:
    """Whether the running call resumes after a sleep or a wait, or was sent to wait for other calls."""
    call = current_call.get(None)
    return call is not None and (call.stored.started_at is not None or call.stored.has_dependencies)


def missed_timeout() -> TimeoutError | None:
    """Return an error if the running call has timed out. A sync task does not notice that, and can still return."""
    call = current_call.get(None)
    if call is None or not call.attempt.is_abandoned or call.attempt.is_cancelled:
        return None
    if time.monotonic() < call.attempt.ends_at:
        return None
    return TimeoutError("the task has run longer than its timeout")
