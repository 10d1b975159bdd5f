"""The steps of one run in the model: which of them are called, what is kept, and how the run ends."""

import math
import sys
from itertools import takewhile
from typing import Any

import qstore
from qstore import steps
from tests.life_cycle.records import Record, Run
from tests.life_cycle.rules import Rules
from tests.life_cycle.workflow import ERRORS, Plan, Step, complete, describe, perform


class Parked(BaseException):
    """The run ends in a sleep or a wait, or `tasks.drain` replays it."""


class StepRetry(BaseException):
    """The run ends because a step has failed that has attempts left."""


class OnlyUndos(BaseException):
    """No ordinary step may run any more."""


class Replay:
    """`seen`: what the real task has got from its steps. It decides only where the manual allows several outcomes."""

    def __init__(self, rules: Rules, run: Run, plan: Plan, seen: dict[str, Any]) -> None:
        self._rules, self._current, self._call, self._plan, self._seen = rules, run, run.call, plan, seen
        self._interruption: BaseException | None = None
        self._unkept: Record | None = None
        """The error of the last step."""
        self._cleaned_up: list[BaseException] = []
        """The errors in whose `except` or `finally` blocks a step has finished."""
        self._followed: list[Record] = []
        """The steps and waits that have failed before a step that has finished."""
        self._failed: list[Record] = []
        self.finished: list[str] = []
        """The steps whose functions have returned in this run."""
        self.was_cancelled = False
        """Whether the call was cancelled during one of these steps, or during a step that has failed."""

    def outcome(self) -> str:
        """Return the end: `returned`, `parked`, `step retry`, `cancelled`, `failed after commit`, or an error."""
        call, expected = self._call, dict[str, Any]()
        error: BaseException | None = None
        try:
            complete(perform(call.task, self._plan, self._take, expected))
            self._commit(expected)
            if not self._plan.ends_with_commit:
                self._plan.fail_at("end")
        except (Exception, Parked, StepRetry, OnlyUndos) as raised:  # noqa: BLE001  the errors of a plan have several classes
            error = raised
        call.failed_step = self._unkept.step.name if self._unkept and error else None
        if call.is_undoing:
            return self._undo()
        assert self._seen == expected, f"the task of {call} has seen {self._seen}, expected {expected}"
        if error is not None and call.has_committed:
            return "failed after commit"
        if error := self._interruption or error:
            return self._fail(error)
        if call.is_cancelling:
            if call.task.has_session:  # its commit is refused
                return "postpone"
            self._notice_cancellation()
            return self._undo()
        if self._unkept is not None:  # for the trail
            self._note(self._unkept)
        return "returned"

    def _commit(self, expected: dict[str, Any]) -> None:
        """Another connection sees each commit at once. `tasks.drain` leaves that to the commit of the test."""
        call, effects = self._call, self._rules.effects
        for name in self._plan.commits:
            self._plan.fail_at(name)
            call.has_committed = True
            effects[call.ref, name] += 1
            expected[name] = self._seen.get(name) if self._rules.in_test else effects[call.ref, name]
            self._plan.fail_at(f"after {name}")

    def _fail(self, error: BaseException) -> str:
        call, outcome = self._call, _outcome_of(error)
        if self._interruption is not None and not isinstance(error, qstore.Retry):
            return outcome
        carried = None if self._interruption else self._carried_by(error)
        if carried and carried.is_final and not isinstance(error, qstore.Retry):
            outcome = "reject"
        is_dead = outcome != "postpone" and (not call.retries(outcome) or call.attempts >= call.last_attempt)
        missed = [
            name
            for name, each in call.steps.items()
            if each.step.kind == "run" and not each.error and name not in self._seen
        ]
        misses_undo = not set(missed).isdisjoint(call.pending_undos)
        if is_dead and call.pending_undos and (carried or not misses_undo):
            self._begin_undos()
            return "parked" if misses_undo else self._undo()
        self._renew()
        if not isinstance(error, qstore.Retry):
            has_fallback = carried is not None and any(carried.error in _contexts(it) for it in self._cleaned_up)
            is_in_block = self._follows_cleanup(error, only_own=carried is not None and not has_fallback)
            followed = [each for each in self._followed if each.error in self._leaving(error)]
            if is_in_block or followed:
                call.error_after_cleanup = str(error)
                call.is_cleanup_outside = (
                    not is_in_block and followed[0].step.kind == "run" and not followed[0].is_handled
                )
                return "reject"
            if not (self._rules.in_test or (is_dead and call.pending_undos)):
                waits = (each for each in self._failed if each.step.kind != "run" and each.error is error)
                call.uncaught_wait = next(waits, call.uncaught_wait)
            if has_fallback:  # the next run continues the `except` block
                return outcome
        if carried and carried is not self._unkept:
            names = list(call.steps)
            carried.is_forgotten = set(missed).isdisjoint(names[names.index(carried.step.name) :])
        return outcome

    def _leaving(self, error: BaseException) -> list[BaseException]:
        """Return the error, and those in whose blocks the task's own code has raised it."""
        contexts = _contexts(error)
        return contexts[: len(list(takewhile(self._is_own, contexts))) + 1]

    def _follows_cleanup(self, error: BaseException, *, only_own: bool) -> bool:
        """Whether a step has finished in a block that has handled an error which leaves the task."""
        cleaned_up = filter(self._is_own, self._cleaned_up) if only_own else self._cleaned_up
        return any(each in self._leaving(error) for handled in cleaned_up for each in _contexts(handled))

    def _is_own(self, error: BaseException) -> bool:
        """Whether an error comes from the task's own code, and not from a step or a wait."""
        return not any(record and record.error is error for record in (self._unkept, *self._call.steps.values()))

    def _notice_cancellation(self) -> None:
        self._current.knows_cancellation = True
        self._begin_undos()

    def _begin_undos(self) -> None:
        self._call.is_undoing, self._call.uncounted = True, self._call.attempts - 1

    def _undo(self) -> str:
        call = self._call
        passed = takewhile(lambda it: it.name in call.steps, call.task.steps)  # `from_step` can leave a gap
        reached = {each.name for each in passed}
        for name in call.pending_undos:
            if name not in reached:
                return "reject"
            undo = Step(f"undo:{name}", max_attempts=call.task.options["max_attempts"] or math.inf)
            try:
                record = self._run(undo, call.steps.get(undo.name))
            except (StepRetry, qstore.Retry) as interruption:
                return _outcome_of(interruption)
            if record.error:
                self._renew()
                return "reject"
            record.result = None
        self._current.knows_cancellation = call.is_cancelling
        return "cancelled" if call.is_cancelling else "reject"

    def _renew(self) -> None:
        """Give the last step new attempts if it has used them up."""
        if self._unkept is not None and self._unkept.is_final:
            self._unkept.failures, self._unkept.is_final = 0, False

    async def _take(self, step: Step) -> Any:
        call = self._call
        if call.is_undoing:
            raise OnlyUndos
        if isinstance(handled := sys.exception(), qstore.Retry):
            self._interruption = self._interruption or handled
        if self._interruption is not None:
            raise self._interruption
        if call.error_after_cleanup is not None and not call.is_cancelling:
            self._interruption = qstore.Reject(call.error_after_cleanup)
            raise self._interruption
        if self._unkept is not None:
            self._keep(self._unkept)
            self._unkept = None
        for each in call.steps.values():
            each.is_handled |= handled is not None and each.error is handled
        record = call.steps.get(step.name)
        if call.is_cancelling and (record is None or record.runs_again):
            self._notice_cancellation()
            raise OnlyUndos
        call.has_begun_undoable |= step.has_undo
        if call.uncaught_wait is not None and call.uncaught_wait.step is step:
            if record is call.uncaught_wait and step.kind == "wait":  # a plain retry waits again
                record = None
            call.uncaught_wait = None
        try:
            if record is None or record.is_open or record.runs_again:
                record = getattr(self, f"_{step.kind}")(step, record)
        except (Parked, StepRetry, qstore.Retry, qstore.Reject) as interruption:
            self._interruption = interruption
            raise
        if record.error is not None:
            self._failed.append(record)
            raise record.error
        if step.kind == "run":
            self._followed = list(self._failed)
        if handled is not None and step.kind == "run":
            self._cleaned_up.append(handled)
        return record.result

    def _run(self, step: Step, earlier: Record | None) -> Record:
        self._call.has_begun_steps = True
        if step.name == self._plan.cancelled_in:
            self._call.is_cancelling = self.was_cancelled = True
        try:
            self._plan.fail_at(step.name)
        except (OSError, ValueError, qstore.Reject) as error:
            failed = Record(step, error=error)
            if step.max_attempts:
                failed.failures = 1 + ((earlier and earlier.failures) or 0)
                self._note(failed)
                is_retried = (
                    not isinstance(error, qstore.Reject)
                    if self._call.is_undoing
                    else self._call.retries(_outcome_of(error))
                )
                if is_retried and failed.failures < step.max_attempts and not self._rules.in_test:
                    self._call.due = self._rules.now + self._call.retry_delay(failed.failures)
                    raise StepRetry from None
                failed.is_final = True  # `tasks.drain` makes all attempts in one run, and so with one plan
            self._unkept = failed
            return failed
        self._keep(record := Record(step, result=self._plan.token))
        self._rules.effects[self._call.ref, step.name] += self._call.task.has_session
        self.finished.append(step.name)
        return record

    def _sleep(self, step: Step, record: Record | None) -> Record:
        now = self._rules.now
        record = record or self._note(Record(step, is_open=True, until=now + step.seconds))
        if record.until > now and not self._rules.in_test:
            self._call.due = record.until
            raise Parked
        record.is_open = False
        if self._rules.in_test:
            raise Parked
        return record

    def _wait(self, step: Step, record: Record | None) -> Record:
        now, seen = self._rules.now, self._seen.get(step.name)
        if record is None:
            self._reject_after_loss(step)
        record = record or self._note(Record(step, is_open=True, until=now + step.seconds))
        record.result = record.result or (seen if seen in record.late_values else self._receive(step))
        if record.result is None and record.until > now:
            self._call.due = record.until
            raise Parked
        record.close(None if record.result else steps.NoSignal())
        return record

    def _reject_after_loss(self, step: Step) -> None:
        """A call that has missed a signal is dead at its next wait for that name, until a retry finds a signal."""
        loss = self._call.losses.get(step.signal)
        if loss is None:
            return
        signal = self._rules.kept_signal(step.signal)
        has_signal = signal is not None and signal.counts_for(self._call, step.name)
        if not (loss.is_reported and has_signal):
            loss.is_reported = True
            raise qstore.Reject("a missed signal")
        del self._call.losses[step.signal]

    def _receive(self, step: Step) -> Any:
        """Return the value of a kept signal that counts for this wait, or None."""
        signal = self._rules.kept_signal(step.signal)
        if signal is None or not signal.counts_for(self._call, step.name):
            return None
        self._rules.note_receipt(signal, {self._call: step.name})
        return signal.value

    def _wait_for(self, step: Step, record: Record | None) -> Record:
        call = self._call
        if record is None:
            listed = [self._rules.calls[ref] for ref in self._plan.lists[step.name]]
            blocked = ("queued", "running") if step.despite_dead else ("queued", "running", "dead")
            if any(each is call or (each.shares_group(call) and each.state in blocked) for each in listed):
                raise qstore.Reject("a mistake")
            record = self._note(Record(step, is_open=True, calls=listed))
            call.was_free = False
        was_free, seen = call.was_free, self._seen.get(step.name)
        call.wait_for(record.calls, despite_dead=step.despite_dead)
        failures = [qstore.CallFailed(each.ref, state="cancelled", error=None) for each in call.failures]
        if call.awaited and not (was_free and step.name in self._seen):  # a dead letter can have been redriven since
            call.due = self._rules.now
            raise Parked
        call.wait_for(())
        named = next((each for each in failures if describe(each) == seen), None)
        record.close(named or (failures[0] if failures and not was_free else None))
        return record

    def _keep(self, record: Record) -> None:
        """Attempts count from here. An error after a forgotten one is no progress, or retries would never end."""
        if record.error is None or record.step.name not in self._call.steps:
            self._call.uncounted = self._call.attempts - 1
        record.failures = None
        self._note(record)

    def _note(self, record: Record) -> Record:
        self._call.has_begun_steps = True
        self._call.steps.pop(record.step.name, None)
        self._call.steps[record.step.name] = record
        return record

    def _carried_by(self, error: BaseException) -> Record | None:
        """Return the step whose error the task has raised again, or was handling when its own code raised."""
        if isinstance(error, (steps.NoSignal, qstore.CallFailed)):
            return None
        records = [self._unkept, *self._call.steps.values()]
        failed = [each for each in records if each and each.step.kind == "run" and each.error]
        return next((each for cause in (error, error.__context__) for each in failed if each.error is cause), None)


def _contexts(error: BaseException) -> list[BaseException]:
    """Return an error, and the errors that the task was handling when it was raised."""
    return [error] if error.__context__ is None else [error, *_contexts(error.__context__)]


def _outcome_of(error: BaseException) -> str:
    match error:
        case Parked():
            return "parked"
        case StepRetry():
            return "step retry"
        case qstore.Retry(count=count):
            return "retry" if count else "postpone"
        case _:
            return next((key for key, each in ERRORS.items() if each is type(error)), "reject")
