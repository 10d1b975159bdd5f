"""The state of each queue at this moment."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from qstore.dashboard.charts import Hour, last_hour
from qstore.discovery import StoreLocation
from qstore.explore import View
from qstore.explore.browse import Counts


@dataclass(frozen=True, slots=True)
class Status:
    """The counts of a queue, and its records in the activity store. `workers` includes workers that have ended."""

    location: StoreLocation
    counts: Counts
    has_activity: bool
    pause: dict[str, Any] | None
    workers: list[dict[str, Any]]
    hour: Hour
    errors: list[dict[str, Any]]
    """The most frequent errors of the last hour."""

    @property
    def name(self) -> str:
        """The name of the queue."""
        return self.location.name

    @property
    def failed(self) -> int:
        """The number of attempts that failed in the last hour. Workers write their totals later than the errors."""
        return max(self.hour.failed, sum(error["count"] for error in self.errors))

    @property
    def alive(self) -> int:
        """The number of living workers."""
        return sum(worker["is_alive"] for worker in self.workers)


def read_statuses(view: View, now: datetime, queue: str | None = None) -> list[Status]:
    """Read the state of all queues, or of one."""
    locations = {location.name: location for location in view.places}
    recorded = {name for source in view.activity.sources(queue) for name in source.names.values()}
    pauses = {pause["queue"]: pause for pause in view.activity.pauses(queue=queue)}
    workers = view.activity.workers(queue=queue)
    minutes = view.browse.minutes(queue)
    errors = view.browse.errors(queue, most=50)
    return [
        Status(
            locations[counts.name],
            counts,
            counts.name in recorded,
            pauses.get(counts.name),
            [worker for worker in workers if counts.name in worker["queues"]],
            last_hour(minutes, counts.name, now),
            [error for error in errors if error["queue"] == counts.name],
        )
        for counts in view.browse.counts(queue)
    ]
