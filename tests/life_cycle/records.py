"""What the model knows about a call, about a run of its task, and about the code of a worker."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.life_cycle.database import QUEUES
from tests.life_cycle.workflow import Definition, Step

ENDS = ("succeeded", "cancelled", "expired", "deleted")


class Code(NamedTuple):
    """What a worker knows."""

    tasks: Collection[str]
    queues: Collection[str] = QUEUES


@dataclass(eq=False)
class Record:
    """A step, a sleep or a wait in the trail of a call."""

    step: Step
    result: Any = None
    error: BaseException | None = None
    is_forgotten: bool = False
    """The next run calls the step again, although it has an error."""
    is_open: bool = False
    """No run has passed this sleep or wait."""
    until: float = math.inf
    late_values: list[Any] = field(default_factory=list)
    """Those of signals after the timeout, and before the next run. The call can get one."""
    calls: Sequence[Call] = ()
    """The list of `wait_for`."""
    failures: int | None = None
    """The failed attempts of a step with options, until its error is kept."""
    is_final: bool = False
    """The step has options, and no attempt left."""
    is_handled: bool = False
    """The task has begun a step while it handled the error."""
    child: Call | None = None
    """The call whose ref the step has returned."""

    @property
    def runs_again(self) -> bool:
        return self.is_forgotten or self.failures is not None

    def close(self, error: BaseException | None) -> None:
        self.is_open, self.error = False, error


@dataclass(eq=False, repr=False)
class Call:
    task: Definition
    arguments: dict[str, Any]
    queue: str
    group: str | None
    due: float
    """The call must not start before this time."""
    deadline: float
    ref: str = ""
    state: str = "queued"
    """One of the six states, or `deleted` if a program that knows no calls has deleted its message."""
    attempts: int = 0
    uncounted: int = 0
    """The attempts before the one that has last kept the result or the error of a step."""
    sent_at: float = 0
    first_due: float = 0
    """The end of the delay of its send."""
    latest: float = 0
    """The call need not start before this time."""
    unique: str | None = None
    """The key, until the call gives it up."""
    sent_with: str | None = None
    """The key, also afterwards."""
    was_deleted: bool = False
    """Whether a deletion has cancelled the call."""
    newer: Call | None = None
    """Another call, to which a later send with `replace=True` has gone."""
    successor: Call | None = None
    """The newer call for which this one was cancelled."""
    sent_by: Call | None = None
    needs_success_of: Sequence[Call] = ()
    """The list of a plain `after=`."""
    listed: Sequence[Call] = ()
    """The list of `after=` or of `wait_for`, until the next run."""
    awaited: set[Call] = field(default_factory=set)
    """The listed calls that have held it back without a break."""
    despite_dead: bool = False
    despite_cancelled: bool = True
    was_free: bool = False
    """At some time, no listed call has held it back or had failed. It can go on, whatever these have done since."""
    has_begun_steps: bool = False
    steps: dict[str, Record] = field(default_factory=dict)
    """By name, oldest first."""
    losses: dict[str, Loss] = field(default_factory=dict)
    """The signals that it has missed, by their name."""
    has_begun_undoable: bool = False
    is_cancelling: bool = False
    is_undoing: bool = False
    was_revived: bool = False
    """Its run has died without noticing a cancellation, and the worker has yet to report that dead letter."""
    was_rejected: bool = False
    error_after_cleanup: str | None = None
    """The error that has left the task after a step had finished."""
    is_cleanup_outside: bool = False
    """Whether that step was outside the `except` block of the error."""
    uncaught_wait: Record | None = None
    """The wait whose error has made the call dead, until a run reaches it again."""
    failed_step: str | None = None
    """The step whose error has ended the last run."""
    result: int | None = None
    has_committed: bool = False
    """Its task has not chosen `atomic`, and has committed a write. Only a retry of its dead letter starts it again."""
    has_lost_lease: bool = False
    has_extra_attempt: bool = False
    """Old code has postponed the call after a lost lease, so the next worker does not see that it was lost."""
    may_replay_early: bool = False
    """Whether a redrive can have ended its delay, so that it runs up to its sleep or wait once more."""
    was_overtaken: bool = False
    """A redrive has put an older call in front of it. A group counts the attempts of only one call."""
    unread_since: float = math.inf
    """When the first of the workers that cannot read the call has postponed it."""
    surely_unread_since: float = math.inf
    """The same, or later if a worker can have noted since that it could read the call, without an event."""
    stub_until: float = math.inf
    """The end of the lease of its stub. After that, a worker gets the stub, and drops it."""
    resumes: bool = False
    """Its last run has ended in a sleep or a wait, so the next one is no start for a rate."""
    in_line_at: float = -math.inf
    """When a worker has last left the call waiting for its limit."""

    def __repr__(self) -> str:
        return f"{self.ref} ({self.task.name} {self.arguments.get('number', 'tick')})"

    @property
    def id(self) -> int:
        return int(self.ref.rpartition(":")[2])

    @property
    def is_live(self) -> bool:
        return self.state in ("queued", "running")

    @property
    def has_ended(self) -> bool:
        return self.state in ENDS

    @property
    def outcome(self) -> Call:
        """The call whose end counts for the calls that wait for this one."""
        return self if self.successor is None else self.successor.outcome

    @property
    def is_dead_in_undos(self) -> bool:
        return self.state == "dead" and self.must_undo and bool(self.pending_undos)

    @property
    def has_failed_dependency(self) -> bool:
        """Whether it has died of `CallFailed`, and nothing has happened since that a plain retry could continue."""
        wait = self.uncaught_wait
        if wait is None or wait not in self.steps.values() or self.must_undo:
            return False
        return wait.step.kind == "wait_for" and self.error_after_cleanup is None

    @property
    def must_undo(self) -> bool:
        return self.is_cancelling or self.is_undoing

    @property
    def pending_undos(self) -> list[str]:
        """Newest first."""
        done = {name: each.step for name, each in reversed(self.steps.items()) if each.error is None}
        return [name for name, step in done.items() if step.has_undo and f"undo:{name}" not in done]

    @property
    def ignores_rate(self) -> bool:
        return self.resumes or self.must_undo

    def retries(self, outcome: str) -> bool:
        """Whether its task retries this key of `ERRORS` if attempts are left."""
        return outcome != "reject" and not (outcome == "other error" and "retry_on" in self.task.options)

    def retry_delay(self, attempt: int) -> float:
        delay = self.task.options["retry_delay"]
        return float(delay(attempt) if callable(delay) else delay)

    @property
    def last_attempt(self) -> float:
        return self.uncounted + float(self.task.options["max_attempts"] or math.inf)

    @property
    def limits(self) -> dict[object, Any]:
        """Its limits by their keys."""
        owner = self.arguments.get("owner", "ada")
        return {(each.name or self.task.name, each.by and owner): each for each in self.task.options.get("limit", ())}

    def shares_limit(self, other: Call) -> bool:
        return not self.limits.keys().isdisjoint(other.limits)

    def shares_group(self, other: Call) -> bool:
        return self.group is not None and self.group == other.group

    @property
    def wait(self) -> Record | None:
        """Its open wait for a signal."""
        return self._open("wait")

    @property
    def wait_for_calls(self) -> Record | None:
        """Its open `wait_for`."""
        return self._open("wait_for")

    def _open(self, kind: str) -> Record | None:
        return next((each for each in self.steps.values() if each.is_open and each.step.kind == kind), None)

    @property
    def has_had_list(self) -> bool:
        """Whether it has a list of `after=`, or has come to a `wait_for` with calls."""
        return bool(self.listed) or any(each.calls for each in self.steps.values())

    @property
    def failures(self) -> list[Call]:
        return [each for each in self.listed if each.state in ("cancelled", "expired")]

    def holds_back(self, other: Call) -> bool:
        return self.is_live or (self.state == "dead" and not other.despite_dead)

    def wait_for(self, calls: Sequence[Call], *, despite_dead: bool = False) -> None:
        self.listed, self.awaited, self.despite_dead, self.was_free = calls, set(calls), despite_dead, False
        self.look_at_list()

    def look_at_list(self) -> None:
        if self.has_ended:
            return
        self.listed = [each.outcome for each in self.listed]
        self.awaited = {each.outcome for each in self.awaited if each.outcome.holds_back(self)}
        self.was_free |= bool(self.listed) and not self.awaited and not self.failures


@dataclass
class Loss:
    """A call has missed the signal after the one that its `wait` has got."""

    wait: str
    is_reported: bool = False


@dataclass
class Signal:
    """A signal without `keep` outlasts each history. Its first receipt spends it."""

    name: str
    value: Any
    until: float = math.inf
    waits: dict[Call, str] = field(default_factory=dict)
    """The calls that have got it, each with the name of its wait."""
    earlier_calls: Collection[Call] = ()
    """The calls that were sent before the first receipt."""
    has_dropped: bool = False
    """A further signal has come before the first receipt."""

    @property
    def is_lasting(self) -> bool:
        return self.until < math.inf

    def counts_for(self, call: Call, wait: str) -> bool:
        return not self.waits or (call in self.earlier_calls and self.waits.get(call, wait) == wait)


@dataclass(eq=False)
class Run:
    """A task that is running. Its result `counts` only while it has its call.

    If its call is cancelled in an ordered queue, a stub keeps the group waiting, and keeps the place under its limit.
    """

    call: Call
    lease_end: float
    knows_cancellation: bool = False
    counts: bool = True
    has_stub: bool = False
    can_ack_late: bool = False
    """Its lease has expired, but no other worker has had its message."""
