"""The steps of one run in the model: which of them are called, what is kept, and how the run ends."""

import sys
from typing import Any

import qstore
from qstore import steps
from tests.life_cycle.records import Call, Record
from tests.life_cycle.rules import Rules
from tests.life_cycle.workflow import ERRORS, Plan, Step, complete, describe, perform


class Parked(BaseException):
    """The run ends in a sleep or a wait."""


class Replay:
    """`seen`: what the real task has got from its steps. It decides only where the manual allows several outcomes."""

    def __init__(self, rules: Rules, call: Call, plan: Plan, seen: dict[str, Any]) -> None:
        self._rules, self._call, self._plan, self._seen = rules, call, plan, seen
        self._interruption: BaseException | None = None
        self._unkept: Record | None = None
        """The error of the last step."""

    def outcome(self) -> str:
        """Return how the run ends: `returned`, `parked`, or a key of `ERRORS`."""
        expected: dict[str, Any] = {}
        error: BaseException | None = None
        try:
            complete(perform(self._call.task, self._plan, self._take, expected))
            self._plan.fail_at("end")
        except (Exception, Parked) as raised:  # noqa: BLE001  the errors of a plan have several classes
            error = raised
        assert self._seen == expected, f"the steps of {self._call} have given {self._seen}, expected {expected}"
        match error := self._interruption or error:
            case None:
                if self._unkept is not None:  # for the trail
                    self._note(self._unkept)
                return "returned"
            case Parked():
                return "parked"
            case qstore.Retry(count=count):
                if self._interruption is None:
                    self._forget(error)
                return "retry" if count else "postpone"
            case _:
                if self._interruption is None:
                    self._forget(error)
                return next((key for key, each in ERRORS.items() if each is type(error)), "reject")

    async def _take(self, step: Step) -> Any:
        if isinstance(handled := sys.exception(), qstore.Retry):
            self._interruption = self._interruption or handled
        if self._interruption is not None:
            raise self._interruption
        if self._unkept is not None:
            self._keep(self._unkept)
            self._unkept = None
        record = self._call.steps.get(step.name)
        try:
            if record is None or record.is_open or record.is_forgotten:
                record = getattr(self, f"_{step.kind}")(step, record)
        except (Parked, qstore.Retry, qstore.Reject) as interruption:
            self._interruption = interruption
            raise
        if record.error is not None:
            raise record.error
        return record.result

    def _run(self, step: Step, _: Record | None) -> Record:
        self._call.has_begun_steps = True
        try:
            self._plan.fail_at(step.name)
        except (OSError, ValueError, qstore.Reject) as error:
            self._unkept = Record(step, error=error)
            return self._unkept
        self._keep(record := Record(step, result=self._plan.token))
        self._rules.effects[self._call.ref, step.name] += self._call.task.has_session
        return record

    def _sleep(self, step: Step, record: Record | None) -> Record:
        now = self._rules.now
        record = record or self._note(Record(step, is_open=True, until=now + step.seconds))
        if record.until > now and not self._rules.in_test:
            self._call.due = record.until
            raise Parked
        record.is_open = False
        return record

    def _wait(self, step: Step, record: Record | None) -> Record:
        now, seen = self._rules.now, self._seen.get(step.name)
        record = record or self._note(Record(step, is_open=True, until=now + step.seconds))
        record.result = record.result or (seen if seen in record.late_values else self._rules.kept_signal(step.signal))
        if record.result is None and record.until > now:
            self._call.due = record.until
            raise Parked
        record.close(None if record.result else steps.NoSignal())
        return record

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
        self._note(record)

    def _note(self, record: Record) -> Record:
        self._call.has_begun_steps = True
        self._call.steps.pop(record.step.name, None)
        self._call.steps[record.step.name] = record
        return record

    def _forget(self, error: BaseException) -> None:
        """Forget the kept error that the task has raised again, or that its own code was handling when it raised."""
        if self._unkept is not None and self._unkept.error is error:  # a step of the handler has raised it
            return
        if isinstance(error, (steps.NoSignal, qstore.CallFailed)):
            return
        failed = [each for each in self._call.steps.values() if each.step.kind == "run" and each.error]
        if found := [each for cause in (error, error.__context__) for each in failed if each.error is cause]:
            found[0].is_forgotten = True
