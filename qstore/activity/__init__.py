"""The activity store: attempts, totals, workers and pauses (`activity.v1`)."""

from qstore.activity.records import Attempt, EndedCall, Pause, Presence, RunningMessage, Total
from qstore.activity.repository import ActivityRepository, AsyncActivityRepository

__all__ = [
    "ActivityRepository",
    "AsyncActivityRepository",
    "Attempt",
    "EndedCall",
    "Pause",
    "Presence",
    "RunningMessage",
    "Total",
]
