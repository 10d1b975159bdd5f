"""Read the schedules that workers have stored in a localkv, without importing the application."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from pydantic import ValidationError

from qstore.errors import InvalidInput
from qstore.explore.rows.columns import as_text
from qstore.explore.rows.filters import start_of
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.statements import PAGE, pages_of
from qstore.tasks.schedules import KEY_PREFIX, Schedule, State
from qstore.tasks.timetable import Cron, Interval, timetable


def stored_schedules(reader: Reader) -> list[dict[str, Any]]:
    """Describe each schedule of a localkv. If its key has another value than a state, only its name is known."""
    now, found = start_of(reader, 0), []
    for rows in pages_of("keys", reader, "bytes", KEY_PREFIX, PAGE):
        for key, _, _, value, *_ in rows:
            name, state, next_tick = as_text(key).removeprefix(KEY_PREFIX), State(), None
            with suppress(ValidationError, InvalidInput, ValueError):
                state = State.model_validate_json(bytes(value))
                schedule = Schedule(name, None, _timetable(state.definition), {})
                next_tick = schedule.due(state, now) or schedule.timetable.around(max(now, state.last_tick or now))[1]
            found.append(
                {
                    "name": name,
                    "task": state.task,
                    "queue": state.queue,
                    "definition": state.definition,
                    "last_tick": _in_utc(state.last_tick),
                    "last_sent": _in_utc(state.last_sent.tick if state.last_sent else None),
                    "next_tick": next_tick,
                }
            )
    return found


def _timetable(definition: str) -> Cron | Interval:
    """Read what `str()` of a timetable has written."""
    if definition.startswith("every "):
        return timetable(None, float(definition.removeprefix("every ").removesuffix(" s")), None)
    cron, _, zone = definition.partition(" in ")
    return timetable(cron, None, zone)


def _in_utc(time: datetime | None) -> datetime | None:
    return time and time.astimezone(UTC)
