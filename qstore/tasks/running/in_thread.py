"""Runs a sync task of an async worker in a thread."""

import asyncio
import threading
import time
from collections.abc import Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from qstore.tasks.running.call import RunningCall
from qstore.worker.handler import run_on_loop
from qstore.worker.stacks import current_runner


def _run_on(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine on the worker's loop from a task's thread, and return its result.

    If this thread runs a loop of its own, waiting would block that loop. So the caller gets the coroutine to await.
    """
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return coroutine
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


async def run_in_thread(call: RunningCall, context: object) -> Any:
    """Run a sync task in a daemon thread of its own.

    An executor would limit the concurrency, and a task that hangs in it would block the exit of the process.
    """
    result: Future[Any] = Future()
    result.set_running_or_notify_cancel()
    errors: list[BaseException] = []  # in the Future, an error would form a cycle that keeps the task's variables
    loop = asyncio.get_running_loop()

    def run() -> None:
        run_on_loop.set(partial(_run_on, loop))
        call.attempt.note_runner(current_runner(is_async=False))
        value = None
        try:
            value = call.run(context)
        except BaseException as error:  # noqa: BLE001  the handler raises it
            errors.append(error)
        result.set_result(value)

    threading.Thread(target=copy_context().run, args=(run,), name="qstore-task", daemon=True).start()
    try:
        value = await asyncio.wrap_future(result)
    except asyncio.CancelledError:
        if call.attempt.is_cancelled:  # its group waits as long as the thread runs
            await asyncio.wait([asyncio.wrap_future(result)], timeout=max(0, call.attempt.ends_at - time.monotonic()))
        raise
    if errors:
        raise errors.pop()
    return value
