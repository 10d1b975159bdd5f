"""Tells from its checkpoints whether a call has died after a cleanup.

A *cleanup* is a step that has finished after an error, and before that error has left the task. It can have reversed
earlier steps, so the call must not resume as if these were still done. The marker row `BEGUN` records the cleanup,
until a retry of steps replaces that row.
"""

from collections.abc import Collection
from operator import attrgetter
from typing import NamedTuple

from qstore.calls.steps import BEGUN, Checkpoint
from qstore.calls.steps.undos import is_undoing
from qstore.errors import short_repr
from qstore.queues.reasons import with_advice


class Cleanup(NamedTuple):
    """The name of a cleanup, and whether it has run outside the `except` or `finally` block of the error."""

    name: str
    is_outside: bool = False


def marker(cleanup: Cleanup, error: str) -> Checkpoint:
    """Return the row `BEGUN` of a call that dies of this error after this cleanup."""
    return BEGUN.with_fields(cleanup=cleanup.name, is_outside=cleanup.is_outside, error=error)


def is_outside_of_block(checkpoints: Collection[Checkpoint]) -> bool:
    """Return `is_outside` of the cleanup after which a call has died."""
    return any(checkpoint.kind == "begun" and checkpoint.field("is_outside") for checkpoint in checkpoints)


def fatal_cleanup(checkpoints: Collection[Checkpoint]) -> str | None:
    """Return the name of the cleanup after which a dead call has died, or None.

    A call that has begun its undos has none: a retry only continues the undos.
    """
    if is_undoing(checkpoints):
        return None
    for checkpoint in checkpoints:
        if checkpoint.kind == "begun" and checkpoint.result is not None:
            return str(checkpoint.field("cleanup"))
    return _unrecorded_cleanup(checkpoints)


def reason(cleanup: Cleanup, error: str) -> str:
    """Return the reason of the dead letter. `error` describes the error that has left the task."""
    found = f"The call is not retried, because the step {short_repr(cleanup.name)} has finished after this error"
    advice = "To retry a step before its cleanup runs, give it steps.options(max_attempts=...)"
    if cleanup.is_outside:
        advice = "If it has not, retry the call with failed_steps=True, and let the task raise an ExceptionGroup"
    return with_advice(error, f"{found}, and can have reversed earlier steps. {advice}")


def about_cleanup(cleanup: str) -> str:
    """Return the sentences that tell an operator why a plain retry changes nothing."""
    return (
        f"The call has failed after its cleanup step {short_repr(cleanup)}, so a plain retry changes nothing. Find out"
        " what that step has reversed, and then retry the call from a step, or cancel it."
    )


def _unrecorded_cleanup(checkpoints: Collection[Checkpoint]) -> str | None:
    """Return the cleanup of a call that has died under qstore 0.14.0 or earlier.

    These releases have forgotten the error of a step, but have left it marked as handled. If the step has failed in
    several runs, its last error is newer than the cleanup, which is then the newest finished step.
    """
    rows = sorted((row for row in checkpoints if not row.is_marker), key=attrgetter("started_at"))
    for position, row in enumerate(rows):
        if row.kind == "forgotten error" and row.field("is_handled") is not False:
            candidates = rows[position + 1 :] or reversed(rows)
            return next((step.name for step in candidates if step.kind == "step"), None)
    return None
