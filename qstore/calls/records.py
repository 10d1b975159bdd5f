"""What is known about a call, and the results of a search."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Literal, get_args

from qstore.errors import InvalidType
from qstore.validation import HIGHEST_INTEGER

State = Literal["queued", "running", "succeeded", "dead", "cancelled", "expired"]
STATES: tuple[State, ...] = get_args(State)

_REF = re.compile(r"([^:]+):(0|-?[1-9][0-9]{0,18})")


@dataclass(frozen=True, slots=True)
class Progress:
    """What a running task has passed to `report_progress`."""

    done: float
    of: float | None = None
    note: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CallStatus:
    """What is known about a call. Times are in UTC."""

    ref: str
    """`QUEUE:ID`."""
    task: str
    queue: str
    group: str | None
    """None unless the queue is ordered."""
    arguments: dict[str, Any] | None
    """As JSON values, without defaults. None for a finished call of a task with `keep_arguments=False`."""
    state: State
    """`queued`, `running`, `succeeded`, `dead`, `cancelled` or `expired`."""
    attempts: int
    """Includes one that is running. A redrive begins again at 0."""
    sent_at: datetime | None
    """None if its sender or its worker has not recorded the time."""
    started_at: datetime | None
    """The start of the last attempt that has ended, as far as the history has it. With steps, the first start."""
    finished_at: datetime | None
    """None while the call is queued or running."""
    error: str | None
    """That of the last failed attempt."""
    progress: Progress | None = None
    """None unless the present attempt has reported and still runs."""
    waits_for: str | None = None
    """Why a queued call is parked: for a limit, for other calls, in a sleep or for a signal."""
    _run_time: float | None = field(default=None, repr=False, compare=False)
    """The seconds of all attempts in the history."""

    @property
    def id(self) -> int:
        """The id of its message."""
        return int(self.ref.rpartition(":")[2])

    @property
    def wait(self) -> timedelta | None:
        """`started_at` minus `sent_at`."""
        return self.started_at - self.sent_at if self.started_at and self.sent_at else None

    @property
    def duration(self) -> timedelta | None:
        """`finished_at` minus `started_at`, without sleeps and waits, if the call has succeeded or is dead."""
        if self.started_at and self.finished_at and self.state in ("succeeded", "dead"):
            # The attempt is recorded just after its dead letter, and `started_at` is counted back from then.
            passed = max(self.finished_at - self.started_at, timedelta(0))
            if self._run_time is not None and self._run_time < passed.total_seconds():
                return timedelta(seconds=self._run_time)
            return passed
        return None


@dataclass(frozen=True, slots=True)
class CallPage:
    """The calls that a search has found, newest first."""

    calls: list[CallStatus]
    next: str | None
    """Pass it as `after` to go on. None if the search has reached the end."""
    is_cut: bool = False
    """Whether the time ran out. Calls that the search has not reached can be newer than some of these."""
    looked_at: int = 0
    """If the time ran out, the search has passed at least this many rows."""


@dataclass(frozen=True, slots=True)
class CallCount:
    """The number of calls that match. Unless it is exact, there can be more."""

    number: int
    is_exact: bool
    up_to: dict[str, int] = field(default_factory=dict, compare=False)
    """The highest id that can match, for each queue that has one. With it, an action leaves out later calls."""


def parse_ref(ref: str) -> tuple[str, int] | None:
    """Return the queue and the id of a call. None for a text that is no `ref`."""
    if not isinstance(ref, str):
        raise InvalidType.of("call", ref, "one call that `send` or `find` has returned, or its `ref`")
    match = _REF.fullmatch(ref)
    return (match[1], int(match[2])) if match and abs(int(match[2])) <= HIGHEST_INTEGER else None
