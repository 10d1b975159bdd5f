"""The undocumented parts of SQLAlchemy's events."""

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from sqlalchemy import Engine, Pool

listeners_of: Callable[[Any], Any] = attrgetter("dispatch")  # unlike a function, it adds no Python call to each commit
"""Return an object that has the listeners of a session or connection, in one attribute for each event.

`dispatch` is undocumented, but the event API can neither list the listeners nor call them.
"""


def has_begin_listeners(engine: Engine) -> bool:
    """Whether an engine has a listener of `begin`. The event API cannot list listeners."""
    return bool(engine.dispatch.begin)


def share_listeners(pool: Pool, twin: Pool) -> None:
    """Let a pool from `recreate` use the listeners of its original, also those that are added or removed later."""
    twin.dispatch = pool.dispatch
