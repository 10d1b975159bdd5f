"""What workers write to the activity store, and what they read from it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

OUTCOMES = ("succeeded", "failed", "dead-lettered")

ENDED_STATES = ("succeeded", "cancelled", "expired")


@dataclass(frozen=True, slots=True)
class Attempt:
    """An attempt to handle a message, which has just ended after `duration` seconds.

    `outcome`: `succeeded`, `failed` or `dead-lettered`. The store keeps the first line of `error`, and at most 16 KiB
    of `traceback`. `data` (the arguments of a call as a JSON object) and `sent_at` (epoch seconds) are kept if the
    database has the revision `activity.v1.1`.
    """

    queue: str
    message_id: int
    group_id: str | None
    kind: str | None
    attempt: int
    outcome: str
    worker_id: str | None
    duration: float
    error: str | None = None
    traceback: str | None = None
    data: str | None = None
    sent_at: float | None = None


@dataclass(frozen=True, slots=True)
class EndedCall:
    """A call that has just ended, and that stays known for `keep` seconds.

    `state`: `succeeded`, `cancelled` or `expired`. `data` and `sent_at`: as in `Attempt`. `was_running`: a worker had
    the message when it was cancelled.
    """

    queue: str
    message_id: int
    kind: str | None
    group_id: str | None
    state: str
    data: str | None
    attempts: int
    sent_at: float | None
    keep: float
    was_running: bool = False


@dataclass(frozen=True, slots=True)
class Total:
    """The attempts of one kind that a worker has counted since it last wrote its totals. Durations are seconds."""

    queue: str
    kind: str | None
    succeeded: int = 0
    failed: int = 0
    total_duration: float = 0.0
    longest_duration: float = 0.0


@dataclass(frozen=True, slots=True)
class RunningMessage:
    """A message whose handler has been running for `duration` seconds."""

    queue: str
    id: int
    kind: str | None
    duration: float


@dataclass(frozen=True, slots=True)
class Presence:
    """What a worker says about itself. `uptime`: the seconds since it started. `kinds`: None if it takes any kind."""

    worker_id: str
    queues: Sequence[str]
    uptime: float
    version: str
    kinds: Sequence[str] | None = None
    schedules: Sequence[str] = ()
    messages: Sequence[RunningMessage] = ()


@dataclass(frozen=True, slots=True)
class Pause:
    """Why a queue is paused, and since when (in UTC)."""

    queue: str
    reason: str
    paused_at: datetime
