"""The warnings about hand-written compensations, for the log and for operators.

A task that catches the error of a step can reverse earlier steps in its handler. A retry calls the failed step again,
but does not repeat the reversed steps. A call that uses `undo=` has no such risk, and gets no warning.
"""

from __future__ import annotations

from typing import NamedTuple

from qstore.errors import short_repr

_USE_UNDO = "use steps.options(undo=...)"

HANDLED_ERRORS = """
    SELECT message_id, name FROM {steps} AS failed WHERE queue = :queue AND kind = 'forgotten error'
       AND replace(result, '"is_handled": false', '') = result
       AND NOT EXISTS (SELECT 1 FROM {steps} WHERE queue = failed.queue AND message_id = failed.message_id
                                               AND kind IN ('undoable', 'cancelling'))"""
"""Selects the failed steps of a queue that a retry would call again, although a compensation may have run."""


def warning_for_log(step: str) -> str:
    """Return the warning for an automatic retry. The task has run `step` while it handled the error."""
    return (
        f"is tried again, but the task has run the step {short_repr(step)} while it handled this error. A retry does"
        f" not undo or repeat that step. If it is a cleanup or a compensation, {_USE_UNDO}. Or raise Reject, and"
        " retry the dead call with from_step"
    )


class Compensated(NamedTuple):
    """The oldest dead call of a queue that may have run a compensation, its failed step, and the number of others."""

    queue: str
    id: int
    step: str
    others: int

    @property
    def ref(self) -> str:
        """The name of the call."""
        return f"{self.queue}:{self.id}"

    @property
    def risk(self) -> str:
        """The part of the warning that describes the effect of a retry."""
        step = short_repr(self.step)
        return f"a retry of {self.ref} would call the failed step {step} again, while the steps after it stay done"

    @property
    def advice(self) -> str:
        """The part of the warning that says what to do, and counts the other calls."""
        advice = (
            "if they were a compensation, retry the call from the first step that they reversed (from_step, or"
            f" --from-step), or cancel it. In the task, {_USE_UNDO}"
        )
        if self.others:
            noun = "call" if self.others == 1 else "calls"
            advice += f". The same goes for {self.others:,} more dead {noun}"
        return advice

    def __str__(self) -> str:
        return " ".join(f"{part[0].upper()}{part[1:]}." for part in (self.risk, self.advice))
