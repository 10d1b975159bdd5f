"""Calls the function of a step or an undo, and commits its result."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from qstore.calls.steps import BEGUN, Checkpoint
from qstore.calls.steps.undos import with_undo
from qstore.calls.stored import StepFailure
from qstore.calls.trail import LONGEST_ERROR
from qstore.tasks.arguments.parameters import Parameters
from qstore.tasks.steps import StepMisuse, results
from qstore.tasks.steps.caught import CaughtErrors
from qstore.tasks.steps.checkpoints import Checkpoints
from qstore.tasks.steps.retries import StepRetries
from qstore.tasks.steps.state import RunState
from qstore.tasks.steps.strict import with_position
from qstore.tasks.steps.undos import Undos
from qstore.worker.deciding import Outcome
from qstore.worker.outcomes import Interrupted, storable
from qstore.worker.policy import MessageOptions
from qstore.worker.sessions.scoped import LOST_CHANGES, has_lost_changes
from qstore.worker.store.history import error_line


class StepRunner:
    """Runs the steps that cannot be replayed, and knows which step is running and which has failed last."""

    def __init__(
        self, state: RunState, checkpoints: Checkpoints, errors: CaughtErrors, undos: Undos, max_payload: int | None
    ) -> None:
        self._state = state
        self._checkpoints = checkpoints
        self._errors = errors
        self._undos = undos
        self._max_payload = max_payload
        self.retries = StepRetries(checkpoints, errors)
        self.running: str | None = None
        """The step or undo whose function or commit is running."""
        self._unfinished: tuple[str, float] | None = None
        """The name and the start of a step that is running or was interrupted."""
        self._last_error: Checkpoint | None = None
        """The last error of a step in this run. Undos do not count."""

    def run(
        self,
        name: str,
        result: Parameters,
        call: Callable[[], Any],
        options: MessageOptions | None,
        *,
        is_undoable: bool = False,
        position: str | None = None,
    ) -> Checkpoint:
        """Run a step, with its retries if it has options. Returns the checkpoint of its result or of its last error.

        `position` is stored in that checkpoint, for `strict_replay`.
        """
        run_once = partial(self._run_once, name, result, call, is_undoable=is_undoable, position=position)
        if options is None:
            outcome = run_once()
        else:
            outcome = self.retries.attempt(name, options, run_once, partial(self._state.refuse_attribute, name))
        if outcome.kind == "error":
            self._errors.unstored = outcome
        return outcome

    def failure(self, outcome: Outcome) -> StepFailure | None:
        """Return the step that has failed last in this run, for the call's status. None if it has a checkpoint.

        If the attempt has failed in the middle of a step, as at a timeout, that step gets the error of `outcome`. A run
        that only undoes steps returns the failure of the earlier run.
        """
        unfinished = self._unfinished  # after a timeout, the thread of the task can still change the attribute
        last = self._last_error
        if unfinished is not None and outcome.kind in ("failed", "dead"):
            name, started_at = unfinished
            error = error_line(outcome.reason)
            ended_at = self._checkpoints.now()
        elif last is not None:
            name = last.name
            started_at = last.started_at
            error = last.field("summary")
            ended_at = last.until or started_at
        elif self._undos.have_begun:
            return self._checkpoints.call.step_failure
        else:
            return None
        if name in self._checkpoints.stored:
            return None
        return StepFailure(name, storable(error[:LONGEST_ERROR]), float(started_at), float(max(started_at, ended_at)))

    def _run_once(
        self, name: str, result: Parameters, call: Callable[[], Any], *, is_undoable: bool, position: str | None
    ) -> Checkpoint:
        """Run a step, and store its result or return its error. Errors of its flush and its commit count as its own.

        Returns the checkpoint of the result or the error. An exception that interrupts the run, such as a shutdown, is
        raised instead.
        """
        checkpoints = self._checkpoints
        # Also with `max_attempts=1`, because a stop between two steps repeats neither of them.
        if checkpoints.attempt.is_abandoned or checkpoints.attempt.is_stopping:
            raise Interrupted("the task has stopped early")
        if checkpoints.call.deadline is not None and not checkpoints.stored:
            checkpoints.store(BEGUN)  # marks the call as started, so that it no longer expires
        started_at = checkpoints.next_start()
        has_returned = False
        self._set_running(name)
        if not self._undos.have_begun:
            self._unfinished = name, started_at
        try:
            value = call()
            has_returned = True
            self._state.raise_if_interrupted()  # the function can have caught the interruption
            encoded = results.encode(name, result, value, self._max_payload, checkpoints)
            self._refuse_lost_changes()
            step = Checkpoint(name, "step", encoded, checkpoints.now(), started_at)
            step = with_position(step, position)
            if is_undoable:
                step = with_undo(step)
            outcome = checkpoints.store_result(step, self._undos.late_cancellation(step))
        except BaseException as error:
            checkpoints.roll_back(error)
            # A commit that was cancelled or has failed can still have stored the result, so store no error.
            is_commit_unsure = isinstance(error, asyncio.CancelledError) or checkpoints.attempt.has_store_failed
            if has_returned and is_commit_unsure:
                raise
            if self._state.interruption is not None or self._errors.interrupts(error):
                raise
            outcome = self._errors.add(name, error, started_at)
            outcome = with_position(outcome, position)
            if not self._undos.have_begun:
                self._last_error = outcome
        finally:
            self._set_running(None)
        self._unfinished = None
        return outcome

    def _refuse_lost_changes(self) -> None:
        """Raise StepMisuse if the task has dropped uncommitted changes in a scoped session. Undos run regardless."""
        if not self._undos.have_begun and has_lost_changes(self._checkpoints.session):
            raise StepMisuse(LOST_CHANGES)

    def _set_running(self, name: str | None) -> None:
        self.running = name
        self._checkpoints.show_running(name)
