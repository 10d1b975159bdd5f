"""What the activity store knows about one queue, for `explain` and `doctor`. Times are epoch seconds."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

from qstore.discovery import StoreLocation
from qstore.escaping import escape
from qstore.explore.activity import ALIVE_FOR
from qstore.explore.durations import format_duration, format_time
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.statements import fetch

KEPT_FAILURES = 20
"""The number of failures that an old message keeps."""

_WORKERS = "SELECT worker_id, queues, kinds, messages, seen_at, stopped_at FROM {workers} ORDER BY seen_at DESC"

_ATTEMPTS = """
    SELECT attempt, error, worker_id, started_at, duration, count(*) OVER () FROM {attempts}
    WHERE queue = :queue AND message_id = :id AND outcome <operator> 'succeeded' ORDER BY id DESC LIMIT 1
"""


class Pause(NamedTuple):
    """Why and since when a queue is paused."""

    reason: str
    paused_at: float


class SeenWorker(NamedTuple):
    """A worker of the queue. `kinds` is None if it takes any. `messages`: the ids that it had when it was seen."""

    worker_id: str
    kinds: list[str] | None
    messages: list[int]
    seen_at: float
    is_alive: bool


class LastAttempt(NamedTuple):
    """The last failure or success of a message, and how many of them it has had."""

    times: int
    error: str | None
    worker_id: str | None
    ended_at: float


@dataclass(frozen=True, slots=True)
class Situation:
    """The pause and the workers of a queue. The worker that was seen last comes first."""

    activity: Reader
    queue: str
    now: float
    pause: Pause | None
    workers: list[SeenWorker]

    @property
    def alive(self) -> list[SeenWorker]:
        """The workers that are alive."""
        return [each for each in self.workers if each.is_alive]

    @property
    def known_kinds(self) -> set[str] | None:
        """The kinds that the living workers know. None if one of them takes any, or if there is no such worker."""
        if not self.alive or any(each.kinds is None for each in self.alive):
            return None
        return {kind for each in self.alive for kind in each.kinds or ()}

    def holder(self, id: int, locked_by: str | None = None) -> SeenWorker | None:
        """Return the worker that has a message. Only the transport stores the name, in `locked_by`."""
        if locked_by is not None:
            return next((each for each in self.workers if each.worker_id == locked_by), None)
        return next((each for each in self.workers if id in each.messages), None)

    def last_attempt(self, id: int, *, succeeded: bool = False) -> LastAttempt | None:
        """Return the last failure of a message, or its success."""
        query = _ATTEMPTS.replace("<operator>", "=" if succeeded else "<>")
        for attempt, error, worker_id, started_at, duration, count in self.rows(query, id=id):
            times = count if count < KEPT_FAILURES else max(count, attempt)
            return LastAttempt(times, error, worker_id, epoch(started_at) + (duration or 0))
        return None

    def rows(self, query: str, **binds: object) -> Any:
        """Run a query on the activity store. `:queue` is the name of the queue."""
        return fetch(self.activity, query, self.now, queue=self.queue, **binds)[1]

    def ago(self, time: float) -> str:
        """Format the time since then."""
        return format_duration(max(self.now - time, 0))

    def describe_pause(self, pause: Pause) -> str:
        """Say since when and why the queue is paused."""
        reason = f" ({escape(pause.reason)})" if pause.reason else ""
        return f"paused since {format_time(pause.paused_at)}, for {self.ago(pause.paused_at)}{reason}"

    def describe_absence(self) -> str:
        """Say for how long the queue has had no worker."""
        if not self.workers:
            return "no worker has been seen for this queue"
        last = self.workers[0]
        return f"this queue has had no worker for {self.ago(last.seen_at)} (the last one was {last.worker_id!r})"

    def describe_life(self, worker: SeenWorker) -> str:
        """Say whether a worker is alive."""
        if worker.is_alive:
            return f"{worker.worker_id!r} is alive (seen {self.ago(worker.seen_at)} ago)"
        return f"{worker.worker_id!r} seems to be gone (last seen {self.ago(worker.seen_at)} ago)"

    def describe_failure(self, failure: LastAttempt, next_attempt: float | None = None) -> str:
        """Say how often a message has failed, and its last error."""
        words = f"failed {'once' if failure.times == 1 else f'{failure.times:,} times'}"
        if failure.error:
            words += f" with {escape(failure.error)}"
        if next_attempt is not None and next_attempt > self.now:
            words += f", next attempt in {format_duration(next_attempt - self.now)}"
        return words


def read_situation(reader: Reader) -> Situation | None:
    """Read the pause and the workers of a queue. None if it has no activity store."""
    if (activity := reader.activity()) is None:
        return None
    queue = name_in_activity(reader.place)
    now, pauses = fetch(activity, "SELECT reason, paused_at FROM {pauses} WHERE queue = :queue", queue=queue)
    workers = [
        SeenWorker(
            worker_id,
            None if kinds is None else _list(kinds),
            [each["id"] for each in _list(messages) if each["queue"] == queue],
            epoch(stopped_at or seen_at),
            stopped_at is None and now - epoch(seen_at) <= ALIVE_FOR,
        )
        for worker_id, queues, kinds, messages, seen_at, stopped_at in fetch(activity, _WORKERS, now)[1]
        if queue in _list(queues)
    ]
    pause = next((Pause(reason, epoch(paused_at)) for reason, paused_at in pauses), None)
    return Situation(activity, queue, now, pause, workers)


def name_in_activity(place: StoreLocation) -> str:
    """Return the name under which workers record a queue. `place.name` can also contain the prefix of its mount."""
    return place.queue or place.store


def epoch(stored: datetime | str) -> float:
    """Convert a timestamp of the activity store. SQLite has it as a text in UTC."""
    time = datetime.fromisoformat(stored) if isinstance(stored, str) else stored
    return (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()


def _list(stored: str | None) -> list[Any]:
    with suppress(ValueError, TypeError):
        if isinstance(value := json.loads(stored or ""), list):
            return value
    return []
