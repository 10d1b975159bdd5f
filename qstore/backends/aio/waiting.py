"""Async calls that wait for messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from qstore.backends.database.database import EngineDatabase
from qstore.backends.database.watcher import Wait
from qstore.errors import StoreBusy


async def take_async(database: EngineDatabase, wait: Wait, write: Callable[[], Any]) -> Any:
    """Await a write that takes messages. If there are none, wait for them. See `EngineDatabase.take`."""
    if result := await write():
        return result
    loop, woken = asyncio.get_running_loop(), asyncio.Event()
    call = database.waiting_call(wait, lambda: _call_soon(loop, woken.set))
    try:
        while True:
            database.watcher.add(call)
            with suppress(TimeoutError):
                async with asyncio.timeout(call.seconds_left()):
                    await woken.wait()
            if not woken.is_set() or call.is_closed() or call.is_ended:
                return result
            woken.clear()
            try:
                if result := await write():
                    return result
            except StoreBusy:
                continue  # for example, the server is restarting
    finally:
        call.is_finished = True


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Call a function in an event loop, if the loop is not closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(callback)
