"""`Verdict`: what the steps of a run say about the error with which the run has ended."""

from dataclasses import replace
from typing import NamedTuple

from sqlalchemy import Engine

from qstore.calls.steps import cleanups
from qstore.worker.deciding import Outcome, decide
from qstore.worker.job import AttemptState
from qstore.worker.outages import may_retry


class Verdict(NamedTuple):
    """How steps change the task's rules for retries. The defaults are those of a run that has reached no step."""

    has_steps: bool
    """Whether this run or an earlier run has used steps."""
    is_final: bool = False
    """Whether the call is dead, even if the task has attempts left."""
    retries_step: bool = False
    """Whether a step is retried, even if the task has no attempts left."""
    cleanup: cleanups.Cleanup | None = None
    """A step that has finished after the error. Then the call is not retried."""
    warning_if_dead: str | None = None
    """The warning for the log, as the rest of a sentence about the call."""

    def outcome(self, attempt: AttemptState, error: BaseException, engine: Engine) -> Outcome:
        """Return the outcome of an attempt that has ended with an error. `engine` has the call's queue.

        A failure of the store is retried whatever `retry_on` says, unless the verdict is final.
        """
        policy = attempt.policy
        if self.is_final:
            is_retried = False
        else:
            is_retried = attempt.has_store_failed or may_retry(error, policy.retry_on, engine, has_steps=self.has_steps)
        if self.retries_step:
            policy = replace(policy, max_attempts=None)
        outcome = decide(error, policy, attempt.counted_attempt, may_retry=is_retried)
        if outcome.kind == "failed" and self.cleanup is not None:
            return Outcome("dead", error, cleanups.reason(self.cleanup, outcome.reason))
        if outcome.kind == "dead":
            return outcome._replace(warning=self.warning_if_dead)
        return outcome
