"""What the model knows about a call, about a run of its task, and about the code of a worker."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.life_cycle.application import Definition
from tests.life_cycle.database import QUEUES

ENDS = ("succeeded", "cancelled", "expired", "deleted")


class Code(NamedTuple):
    """What a worker knows."""

    tasks: Collection[str]
    queues: Collection[str] = QUEUES


@dataclass(eq=False)
class Wait:
    signal: str
    until: float
    value: Any = None
    late_values: list[Any] = field(default_factory=list)
    """Those of signals after the timeout, and before the next run. The call can get one."""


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
    """One of the six states, or `deleted`."""
    attempts: int = 0
    first_due: float = 0
    """The end of the delay of its send."""
    latest: float = 0
    """The call need not start before this time."""
    unique: str | None = None
    """The key, until the call gives it up."""
    listed: Sequence["Call"] = ()
    """The list of `after=`, until the first run."""
    awaited: set["Call"] = field(default_factory=set)
    """The listed calls that have held it back without a break."""
    despite_dead: bool = False
    has_begun_steps: bool = False
    steps: dict[str, Any] = field(default_factory=dict)
    """The result of a step, the end of a sleep, or a `Wait` and later its value."""
    result: int | None = None
    has_lost_lease: bool = False
    has_extra_attempt: bool = False
    """Old code has postponed the call after a lost lease, so the next worker does not see that it was lost."""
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
    def max_attempts(self) -> float:
        return float(self.task.options["max_attempts"] or math.inf)

    @property
    def limits(self) -> dict[object, Any]:
        """Its limits by their keys."""
        owner = self.arguments.get("owner", "ada")
        return {(each.name or self.task.name, each.by and owner): each for each in self.task.options.get("limit", ())}

    def shares_limit(self, other: "Call") -> bool:
        return not self.limits.keys().isdisjoint(other.limits)

    @property
    def wait(self) -> Wait | None:
        return next((each for each in self.steps.values() if isinstance(each, Wait)), None)


@dataclass(eq=False)
class Run:
    """A task that is running. Its result `counts` only while it has its call.

    If its call is cancelled in an ordered queue, a stub keeps the group waiting, and keeps the place under its limit.
    """

    call: Call
    lease_end: float
    counts: bool = True
    has_stub: bool = False
    can_ack_late: bool = False
    """Its lease has expired, but no other worker has had its message."""
