"""The undocumented names of psycopg."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple


class CursorParts(NamedTuple):
    """The functions with which psycopg's cursors call libpq. A cursor doubles the CPU time of a short statement."""

    execute: Callable[[Any], Any]
    """Takes a `pgconn`, and returns a generator that sends its statement and returns the results."""
    error_from_result: Callable[[Any, str], Exception]

    @staticmethod
    def wait(connection: Any, generator: Any) -> None:
        """Run such a generator on a connection. After a KeyboardInterrupt, psycopg cancels the statement."""
        connection.wait(generator)


@cache
def cursor_parts() -> CursorParts | None:
    """Return the functions, or None if one is missing. An opened store then runs its SQL through SQLAlchemy."""
    import psycopg  # noqa: PLC0415  needs the extra

    try:
        from psycopg.errors import error_from_result  # noqa: PLC0415  it can be missing
        from psycopg.generators import execute  # noqa: PLC0415  it can be missing
    except ImportError:
        return None
    return CursorParts(execute, error_from_result) if hasattr(psycopg.Connection, "wait") else None


def clear_notification_backlog(connection: Any) -> None:
    """Drop the notifications that psycopg 3.2.4 to 3.2.9 keep for `notifies()`, even if a handler receives them."""
    if backlog := getattr(connection, "_notifies_backlog", None):
        backlog.clear()
