"""Event listeners on a caller's connection."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import Connection, event
from sqlalchemy.exc import InvalidRequestError


def listen(connection: Connection, name: str, listener: Callable[..., object]) -> None:
    """As `event.listen`, also for a connection of an engine from `engine.execution_options()`.

    SQLAlchemy 2.0.25 does not recognize such a connection as a target, although it dispatches its events.
    """
    try:
        event.listen(connection, name, listener)
    except InvalidRequestError:
        # Private: each public way to add a listener makes the same check of the target.
        event.registry._EventKey(connection, name, listener, connection).listen()
