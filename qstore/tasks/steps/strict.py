"""`strict_replay`: stops a run that begins a new step, sleep or wait where an earlier run went on to another step.

The *position* of a step is a hash of the name of the newest step that its run had passed. A strict task stores it with
the step's result or error. The order of the checkpoints cannot replace it: they include the cleanups and fallbacks of
earlier runs, and `from_step` can leave a gap among them.

A step that was stored without strict replay has no position. It counts only if its run went on to a sleep or wait,
which a cleanup rarely does. The same holds for a step in an asyncio task of its own, as under `asyncio.shield`: Python
does not always show there whether the task's function is handling an error.
"""

import asyncio
import re
from collections.abc import Set as AbstractSet
from functools import cached_property
from hashlib import sha256
from operator import attrgetter

from qstore.calls.steps import BEGUN, Checkpoint
from qstore.errors import short_repr
from qstore.tasks.steps import StepMisuse
from qstore.tasks.steps.checkpoints import Checkpoints

_POSITION = re.compile(r'\{(?:"undo": true, )?"place": "(\w+)"')
"""Finds the position, in the field `place` at the start of a checkpoint's JSON, without parsing a large result."""

_DETOUR = "detour"
"""The position of a cleanup, which other runs need not reach."""

_FAILURES = ("failed", "forgotten error")

_OUTCOMES = ("step", "error")
"""The kinds of the steps that a later run replays."""


class StrictReplay:
    """Follows one run through its steps. `seen`: the names that the run has reached, which the caller keeps current.

    `runner`: the asyncio task that awaits the function of an async task.
    """

    def __init__(self, checkpoints: Checkpoints, seen: AbstractSet[str], runner: object) -> None:
        self._runner = runner
        self._checkpoints = checkpoints
        self._seen = seen
        self._previous_name = BEGUN.name
        self._newest = BEGUN
        """Of the steps that this run has passed, the step that has started last."""
        self._is_on_detour = False
        """Whether the task has handled an error of its own since that step."""
        self._last_wait_at = 0.0
        """When the newest of the sleeps and waits that this run has passed began."""

    @property
    def position(self) -> str | None:
        """The position to store with the current step."""
        if self._is_on_detour:
            return _DETOUR
        is_in_other_task = self._runner is not None and asyncio.current_task() is not self._runner
        return None if is_in_other_task else _position_after(self._newest)

    def reach(self, name: str, *, handles_own_error: bool) -> None:
        """Note that the run has reached a step, sleep or wait. Raises StepMisuse if it is new and displaces a step.

        `handles_own_error`: whether the task is handling an error that no step or wait has raised. Other runs need not
        have that error, so its cleanups are a detour.
        """
        stored = self._checkpoints.stored
        previous = stored.get(self._previous_name, BEGUN)
        self._previous_name = name
        if previous.kind in _OUTCOMES and previous.started_at >= self._newest.started_at:
            was_cleanup = previous.kind == "step" and _position_of(previous) == _DETOUR
            if not was_cleanup:
                self._newest = previous
            self._is_on_detour = False
        if _is_wait(previous):
            self._last_wait_at = max(self._last_wait_at, previous.started_at)
        if handles_own_error:
            self._is_on_detour = True
        if self._is_on_detour or not self._is_new(name):
            return
        # A run that passes a later step, sleep or wait is on the earlier path again. And if a retry has called a failed
        # step again, its new outcome can lead to other steps.
        passed_until = max(self._newest.started_at, self._last_wait_at)
        for step in (
            *self._steps_by_position.get(_position_after(self._newest), ()),
            *self._skipped_steps_without_position,
        ):
            is_outdated = step.started_at <= passed_until
            if not is_outdated and step.name not in self._seen:
                raise _other_path(name, step.name)

    def _is_new(self, name: str) -> bool:
        """Whether no earlier run is known to have begun this step. The step that failed last can lack a checkpoint."""
        failure = self._checkpoints.call.step_failure
        has_failed = failure is not None and failure.name == name
        return not has_failed and name not in self._checkpoints.stored

    @cached_property
    def _steps_by_position(self) -> dict[str, list[Checkpoint]]:
        """The steps that were stored before the first new step of this run."""
        steps: dict[str, list[Checkpoint]] = {}
        for step in self._checkpoints.stored.values():
            position = _position_of(step)
            if position is not None and step.kind in _OUTCOMES:
                steps.setdefault(position, []).append(step)
        return steps

    @cached_property
    def _skipped_steps_without_position(self) -> list[Checkpoint]:
        """The steps without a position that precede a sleep or wait, if this run reached neither before a new step.

        A step without an end does not count. It comes from qstore 0.3.0, which stored no caught errors, so a step that
        failed before it only seems to be new.
        """
        stored = self._checkpoints.stored.values()
        skipped = [step for step in stored if step.name not in self._seen and not step.is_marker]
        last_wait = max((step.started_at for step in skipped if _is_wait(step)), default=0)
        earlier = [step for step in skipped if step.kind in _OUTCOMES and step.started_at < last_wait]
        without_position = [step for step in earlier if _position_of(step) is None and step.until is not None]
        return sorted(without_position, key=attrgetter("started_at"))


def with_position(step: Checkpoint, position: str | None) -> Checkpoint:
    """Return the checkpoint of a step's result or error with its position, if it has a position."""
    if position is None:
        return step
    return step._replace(result=f'{{"place": "{position}", ' + (step.result or "").removeprefix("{"))


def _is_wait(step: Checkpoint) -> bool:
    """Whether a checkpoint is that of a sleep or wait."""
    return step.kind not in _OUTCOMES and step.kind not in _FAILURES and not step.is_marker


def _position_after(step: Checkpoint) -> str:
    return sha256(step.name.encode()).hexdigest()[:12]


def _position_of(step: Checkpoint) -> str | None:
    match = _POSITION.match(step.result or "")
    return None if match is None else match[1]


def _other_path(new: str, stored: str) -> StepMisuse:
    return StepMisuse(
        f"strict_replay: the step {short_repr(new)} is new to this call, but an earlier run went on to"
        f" {short_repr(stored)} here. Either the code has changed: retry the call under the code that stored its steps."
        " A cancellation needs that code too, for the undos."
        " Or the task depends on a value that it reads outside a step, as a loop over the unfinished rows does"
        " when a shutdown interrupts it: retry the call in a worker whose task has strict_replay=False, and read the"
        " value or the ids in a step in the next version of the workflow"
    )
