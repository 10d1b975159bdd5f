"""Reads the pause, workers and last attempts of one queue, for `explain` and `doctor`. Times are epoch seconds."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import func

from qstore.common.clock import utc
from qstore.common.escaping import escape
from qstore.explore.activity import attempts_with
from qstore.explore.activity.paused_tasks import pauses_of
from qstore.explore.activity.tables import ATTEMPTS, Record, Source, sources_of
from qstore.explore.activity.workers import workers_of
from qstore.explore.durations import format_duration
from qstore.explore.rows.reading import Reader
from qstore.queues.cancelling import PLACEHOLDER_HOLDER

KEPT_FAILURES = 20
"""The number of failures that an old message keeps."""


class Pause(NamedTuple):
    """Why and since when a queue is paused."""

    reason: str
    paused_at: float


class SeenWorker(NamedTuple):
    """The last heartbeat of a worker. `kinds`: None if it handles any kind. `messages`: the ids it was handling."""

    worker_id: str
    kinds: list[str] | None
    messages: list[int]
    seen_at: float
    is_alive: bool


class LastAttempt(NamedTuple):
    """The last failure or success of a message. `times`: how many attempts of the message had such an outcome."""

    times: int
    error: str | None
    worker_id: str | None
    ended_at: float


@dataclass(frozen=True, slots=True)
class Situation:
    """The pause and the workers of a queue. The worker that was seen last comes first."""

    source: Source
    queue: str
    now: float
    pause: Pause | None
    workers: list[SeenWorker]
    paused_tasks: list[Record]

    @property
    def alive(self) -> list[SeenWorker]:
        """The workers that are alive."""
        return [worker for worker in self.workers if worker.is_alive]

    @property
    def known_kinds(self) -> set[str] | None:
        """The kinds that the living workers handle. None if a worker handles any kind, or if no worker is alive."""
        if not self.alive or any(worker.kinds is None for worker in self.alive):
            return None
        return {kind for worker in self.alive for kind in worker.kinds or ()}

    def holder(self, id: int, locked_by: str | None = None) -> SeenWorker | None:
        """Return the worker that has a message. Only the transport stores the name, in `locked_by`."""
        if isinstance(locked_by, str):
            return next(
                (worker for worker in self.workers if worker.worker_id == locked_by.removeprefix(PLACEHOLDER_HOLDER)),
                None,
            )
        return next((worker for worker in self.workers if id in worker.messages), None)

    def last_attempt(self, id: int, *, succeeded: bool = False) -> LastAttempt | None:
        """Return the last failure of a message, or its success."""
        columns = ATTEMPTS.c["attempt", "error", "worker_id", "started_at", "duration"]
        query = self.source.select(ATTEMPTS, *columns, func.count().over())
        query = query.where(*attempts_with(message_id=id, failed=not succeeded)).order_by(ATTEMPTS.c.id.desc()).limit(1)
        for attempt, error, worker_id, started_at, duration, count in self.source.rows(query):
            times = count if count < KEPT_FAILURES else max(count, attempt)
            return LastAttempt(times, error, worker_id, epoch(started_at) + (duration or 0))
        return None

    def rows(self, query: str, **binds: object) -> Any:
        """Run a query on the activity store. The condition `queue = :queue` chooses the rows of the queue."""
        return self.source.fetch(query, self.now, **binds)

    def ago(self, time: float) -> str:
        """Format the duration from a time until now."""
        return format_duration(max(self.now - time, 0))

    def describe_life(self, worker: SeenWorker) -> str:
        """Say whether a worker is alive."""
        if worker.is_alive:
            return f"{worker.worker_id!r} is alive (seen {self.ago(worker.seen_at)} ago)"
        return f"{worker.worker_id!r} seems to be gone (last seen {self.ago(worker.seen_at)} ago)"

    def describe_failure(self, failure: LastAttempt, next_attempt: float | None = None) -> str:
        """Say how often a message has failed, and its last error."""
        words = f"failed {'once' if failure.times == 1 else f'{failure.times:,} times'}"
        if failure.error:
            words += " with " if failure.times == 1 else ", the last time with "
            words += escape(failure.error)
        if next_attempt is not None and next_attempt > self.now:
            words += f", next attempt in {format_duration(next_attempt - self.now)}"
        return words


def read_situation(reader: Reader) -> Situation | None:
    """Read the pause and the workers of a queue. None if it has no activity store."""
    if not (sources := sources_of([reader])):
        return None
    [source] = sources
    workers = [
        SeenWorker(
            presence["worker_id"],
            presence["kinds"],
            [message["id"] for message in presence["messages"]],
            epoch(presence["stopped_at"] or presence["seen_at"]),
            presence["is_alive"],
        )
        for presence in sorted(workers_of(source), key=lambda worker: worker["seen_at"], reverse=True)
    ]
    of_queue, paused_tasks = pauses_of(source)
    pauses = (Pause(pause["reason"], epoch(pause["paused_at"])) for pause in of_queue)
    return Situation(
        source, reader.location.name, source.time(0).timestamp(), next(pauses, None), workers, paused_tasks
    )


def epoch(stored: datetime | str) -> float:
    """Convert a timestamp of the activity store to epoch seconds."""
    return utc(stored).timestamp()
