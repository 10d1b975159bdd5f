"""Collects why a call waits, hangs or was cancelled, and its related calls, for its page and `qstore calls REF`."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

from qstore.calls.causes import Cause
from qstore.calls.operations import Calls
from qstore.calls.records import CallStatus
from qstore.calls.steps.recovery import Recovery
from qstore.calls.trail import RunningStep, StepStatus, for_timeline
from qstore.explore.durations import format_duration
from qstore.explore.explain.blockers import MOST_LISTED
from qstore.explore.explain.explanation import Explanation

MOST_SENT = 1000
"""The most sent calls that are read. Of these, the report lists the first in `_URGENCY`."""

_URGENCY = ("dead", "running", "queued", "cancelled", "expired", "succeeded", "unknown")


class Related(NamedTuple):
    """Another call. `task` is None and `state` is `unknown` if the call is no longer kept."""

    ref: str
    task: str | None = None
    state: str = "unknown"
    error: str | None = None
    waits_for: str | None = None
    step: str | None = None
    """The step in which the sender has sent the call."""
    stored_commits: bool = False

    @classmethod
    def of(cls, ref: str, call: CallStatus | None, step: str | None) -> Related:
        """Describe a call by its status."""
        known = cls(ref, call.task, call.state, call.error, call.waits_for) if call else cls(ref)
        return known._replace(step=step or None, stored_commits=call is not None and call.stored_commits)


class Relation(NamedTuple):
    """Some of the `total` calls that have one relation to a call. `name` is the key in JSON."""

    name: str
    title: str
    calls: list[Related]
    total: int
    is_capped: bool = False

    @property
    def heading(self) -> str:
        """The title, with the numbers if some calls are left out."""
        part = f" ({len(self.calls)} of {self.total:,}{'+' * self.is_capped} shown)"
        return self.title + part * (self.total > len(self.calls))


@dataclass(frozen=True, slots=True)
class CallReport:
    """The details of a call for an operator, besides its status and its attempts."""

    why_queued: str | None
    signal: str | None
    """The name of the signal that the call waits for."""
    steps: list[StepStatus]
    """The stored steps, as `tasks.steps` returns them."""
    timeline: list[StepStatus]
    """The stored steps, with the failed step and the running step."""
    recovery: Recovery
    failed_step: str | None
    running_step: RunningStep | None
    cause: Cause | None
    relations: list[Relation]

    def notes(self, now: datetime) -> list[str]:
        """Return the sentences about the running step and the cancellation."""
        notes = []
        if (step := self.running_step) is not None:
            so_far = f", for {format_duration(max((now - step.since).total_seconds(), 0))} so far" if step.since else ""
            notes.append(f"The call is running the step {step.name!r}{so_far}.")
        if self.cause:
            notes.append(str(self.cause))
        return notes

    @property
    def shown(self) -> list[Relation]:
        """The relations that have calls. A chain of one call is left out, because `blocked_by` begins with it."""
        return [relation for relation in self.relations if relation.total > (relation.name == "dead_chain")]

    def as_record(self) -> dict[str, Any]:
        """Return the report for JSON."""
        record: dict[str, Any] = {"why_queued": self.why_queued, "signal": self.signal}
        record["failed_step"] = self.failed_step
        record["running_step"] = self.running_step and self.running_step.name
        record["running_since"] = self.running_step and self.running_step.since
        record["why_cancelled"] = self.cause and self.cause.by
        for relation in self.relations:
            record |= {
                relation.name: [call._asdict() for call in relation.calls],
                f"{relation.name}_count": relation.total,
            }
        return record


def report_on(calls: Calls, call: CallStatus, explanation: Explanation | None) -> CallReport:
    """Read the report of a call. Only a queued call needs its `explanation`."""
    data = explanation.data if explanation else {}

    def relation(name: str, title: str, refs: Sequence[str], total: int = 0, step: str | None = None) -> Relation:
        listed = refs[-MOST_LISTED:]
        known = {status.ref: status for status in calls.statuses(listed)}
        return Relation(name, title, [Related.of(ref, known.get(ref), step) for ref in listed], total or len(refs))

    cause = calls.why_cancelled(call.ref) if call.state == "cancelled" else None
    sender = calls.sent_by(call.ref)
    sent = [
        Related.of(sent_call.ref, sent_call.status, sent_call.step)
        for sent_call in calls.sent_calls(call.ref, MOST_SENT)
    ]
    sent.sort(key=lambda related: _URGENCY.index(related.state))
    steps, recovery = calls.steps_of(call)
    failure = calls.step_failure(call)
    running = calls.running_step(call)
    return CallReport(
        why_queued=explanation.sentence if explanation and call.state == "queued" else None,
        signal=data.get("signal"),
        steps=steps,
        timeline=for_timeline(steps, recovery, failure, running),
        recovery=recovery,
        failed_step=recovery.failed_step(failure),
        running_step=running,
        cause=cause,
        relations=[
            relation("blocked_by", "Waits for", data.get("blocked_by", []), data.get("blocked_by_count", 0)),
            relation("dead_chain", "The chain to a dead call", data.get("dead_chain", [])),
            relation("cycle", "Calls that wait for each other", data.get("cycle", [])),
            relation("cancelled_by", "Cancelled because of", [cause.ref] if cause and cause.ref else []),
            relation("sent_by", "Sent by", [sender.ref] if sender else [], step=sender.step if sender else None),
            Relation("sent_calls", "Sent calls", sent[:MOST_LISTED], len(sent), len(sent) == MOST_SENT),
        ],
    )
