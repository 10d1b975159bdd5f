"""Filters that several kinds of rows have."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from sqlalchemy import ColumnElement, func

from qstore.errors import InvalidInput, InvalidType
from qstore.validation import Seconds, seconds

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
