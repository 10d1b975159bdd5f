"""Read the workers of an activity store, and decide which of them are alive."""

import json
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, and_

from qstore.common.clock import utc
from qstore.explore.activity.tables import WORKERS, Record, Source

ALIVE_FOR = 60
"""Seconds after its last heartbeat for which a worker counts as alive."""


def is_alive(since: datetime | ColumnElement[Any]) -> ColumnElement[bool]:
    """Return the condition for a living worker. `since` is `ALIVE_FOR` seconds before the store's current time."""
    return and_(WORKERS.c.stopped_at.is_(None), WORKERS.c.seen_at >= since)


def workers_of(source: Source) -> Iterator[Record]:
    """Yield the workers of the queues of a source, with only the `queues` and `messages` that belong to it."""
    query = source.select(WORKERS, *WORKERS.c, is_alive(source.time(ALIVE_FOR)).label("is_alive"))
    for worker in source.records(query):
        for name in ("queues", "kinds", "schedules", "messages"):
            worker[name] = None if worker[name] is None else _list(worker[name])
        if not (names := source.names_among(worker["queues"])):
            continue
        messages = [
            {**message, "queue": names[message["queue"]], "started_at": utc(message["started_at"])}
            for message in worker["messages"] or ()
            if message["queue"] in names
        ]
        yield worker | {"queues": list(dict.fromkeys(names.values())), "messages": messages}


def _list(stored: str) -> list[Any]:
    with suppress(ValueError, TypeError):
        if isinstance(value := json.loads(stored), list):
            return value
    return []
