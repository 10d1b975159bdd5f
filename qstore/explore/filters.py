"""Filters that several kinds of rows have."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import ColumnElement, func

from qstore.errors import InvalidInput, InvalidType
from qstore.explore import states
from qstore.explore.reading import Reader
from qstore.validation import Seconds, check_choice, check_text, seconds

Since = Seconds | datetime
"""Seconds or a timedelta before now, or an aware datetime."""


def check_since(since: Since | None) -> float | datetime | None:
    """Check `since`. Returns seconds, or a plain datetime in UTC."""
    if since is None:
        return None
    if not isinstance(since, datetime):
        try:
            return seconds("since", since)
        except InvalidType:
            raise InvalidType.of("since", since, "seconds, a timedelta or an aware datetime") from None
    if since.tzinfo is None:
        raise InvalidInput("since", f"expected a datetime with a time zone, found {since}. Add tzinfo=UTC")
    return datetime.fromtimestamp(max(since.timestamp(), 0), UTC)


def contains(column: ColumnElement[Any], text: str) -> ColumnElement[bool]:
    """Whether a column contains a text. Unlike LIKE, this is case-sensitive in both databases."""
    return func.replace(column, text, "") != column if text else column.is_not(None)


def of_transport(reader: Reader, state: str | None, group_id: str | None) -> Reader:
    """Return a reader of only the messages of a transport that match the filters."""
    if state is not None:
        known = ("ready", "waiting", "in flight", "delayed", "stuck", "orphaned")
        reader = _where(reader, f"{states.MESSAGE} = :state", state=check_choice("state", state, known))
    if group_id is not None:
        reader = _where(reader, "m.group_id = :group_id", group_id=check_text("group_id", group_id))
    return reader


def of_localqueue(reader: Reader, state: str | None, since: Since | None) -> Reader:
    """Return a reader of only the messages of a localqueue that match the filters."""
    if state is not None:
        check_choice("state", state, ("ready", "in flight", "delayed"))
        reader = _where(reader, f"{reader.completed(states.QUEUED)} = :state", state=state)
    if (ago := check_since(since)) is not None:
        reader = _where(reader, "enqueued_at >= :since", since=reader.to_store_time(start_of(reader, ago).timestamp()))
    return reader


def start_of(reader: Reader, since: float | datetime) -> datetime:
    """Return the time some seconds before the store's current time. A datetime is returned as it is."""
    if isinstance(since, datetime):
        return since
    with reader.place.reading() as connection:
        return datetime.fromtimestamp(max(reader.now(connection) - since, 0), UTC)


def _where(reader: Reader, condition: str, **values: object) -> Reader:
    return replace(reader, conditions=(*reader.conditions, condition), values={**reader.values, **values})
