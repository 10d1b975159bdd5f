"""Helpers for the tests of schedules."""

import asyncio
import time
from datetime import UTC, datetime

from sqlalchemy.util import greenlet_spawn

from qstore.tasks.running.waking import Waker

LONG_CRON = "1," * 500 + "1 * * * *"

CLOCK_CHANGES = [
    # a gap on Saturday, from 23:00 to midnight
    ("America/Nuuk", "0 * * * 1-6", "2027-03-27 23:30", "2027-03-29 00:30", "2027-03-28 00:00", "2027-03-29 01:00"),
    # a gap on Sunday, from midnight to 01:00
    ("America/Havana", "0 0 * * 0", "2027-03-13 12:00", "2027-03-14 05:30", "2027-03-14 05:00", "2027-03-21 04:00"),
    # the hour from 02:45 is repeated
    ("Pacific/Chatham", "0 */2 * * *", "2027-04-03 11:00", "2027-04-03 14:10", "2027-04-03 12:15", "2027-04-03 15:15"),
]
"""A zone and an expression, and in UTC: times before and after the change, and the ticks around the second time."""


def at(time_of_day, day="2031-01-06"):
    return datetime.fromisoformat(f"{day} {time_of_day}").replace(tzinfo=UTC)


def set_clock(app, *time_and_day):
    app.clock.now = at(*time_and_day).timestamp()


class Bound:
    """Calls the methods of a task or of `Tasks` with the application's sync or async engine."""

    def __init__(self, app, target):
        self._app, self._target = app, target

    def __getattr__(self, name):
        method, app = getattr(self._target, name), self._app

        async def awaited(args, kwargs):
            async with app.async_engine() as engine:
                return await method(engine, *args, **kwargs)

        return lambda *args, **kw: asyncio.run(awaited(args, kw)) if app.is_async else method(app.engine, *args, **kw)


def new_waker(app, queues=None):
    waker = Waker(app.tasks)
    waker.on_woken.update(dict.fromkeys(queues or app.tasks.all_queues, lambda: None))
    return waker


def send_ticks(app, *time_and_day, queues=None):
    """Set the clock, and let a new worker make one pass through the due ticks."""
    set_clock(app, *time_and_day)
    waker = new_waker(app, queues)

    def send(engine):
        waker(engine)
        while waker._ticks._scans:
            time.sleep(0.005)
            waker._ticks.send(engine)

    async def awaited():
        async with app.async_engine() as engine:
            await greenlet_spawn(send, engine.sync_engine)

    return asyncio.run(awaited()) if app.is_async else send(app.engine)


def scheduled(app, queue="default"):
    """Return the argument and the tick's time of day for each call in a queue."""
    payloads = [each.payload for each in app.queue(queue).peek(limit=10_000)]
    return [(it["data"].get("value"), it["scheduled_for"][11:16]) for it in payloads if "scheduled_for" in it]
