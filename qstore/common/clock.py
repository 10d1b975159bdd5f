"""The type of a store's clock, and conversions of its times."""

from collections.abc import Callable
from datetime import UTC, datetime

Clock = Callable[[], float]
"""A function that returns the seconds since the Unix epoch. The default is `time.time`."""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def milliseconds(instant: float) -> int:
    """Convert epoch seconds to epoch milliseconds, rounded down."""
    return round(instant * 1_000_000) // 1000


def utc(time: datetime | str | float) -> datetime:
    """Convert epoch seconds or a stored time to a datetime in UTC. SQLite stores UTC without a time zone."""
    if isinstance(time, str):
        time = datetime.fromisoformat(time)
    elif not isinstance(time, datetime):
        return datetime.fromtimestamp(time, UTC)
    return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)
