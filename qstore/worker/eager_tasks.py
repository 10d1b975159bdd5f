"""Lets asyncio tasks that are created in a greenlet begin in the event loop, even with `asyncio.eager_task_factory`.

Otherwise, the greenlets of such a task would hand their awaitables to the greenlet that has created the task.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context


def start_task[R](work: Callable[[], Awaitable[R]], context: Context | None = None) -> asyncio.Task[R]:
    """Create an asyncio task from a greenlet. `work` begins in the event loop, even with an eager task factory."""

    async def run() -> R:
        if is_eager:  # `create_task` has not returned yet, so it has started this coroutine itself
            await asyncio.sleep(0)
        return await work()

    is_eager = True
    task = asyncio.create_task(run(), context=context)
    is_eager = False
    return task


def call_application[R](function: Callable[[], R]) -> R:
    """Call a function of the application that can create asyncio tasks, as with `asyncio.gather`.

    An eager task factory is switched off meanwhile, so that these tasks do not begin in the calling greenlet.
    """
    loop = _eager_loop()
    if loop is None:
        return function()
    loop.set_task_factory(None)
    try:
        return function()
    finally:
        loop.set_task_factory(asyncio.eager_task_factory)


def _eager_loop() -> asyncio.AbstractEventLoop | None:
    """Return the running event loop if it has the eager task factory, or else None."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:  # this thread has no event loop
        return None
    is_eager = loop.get_task_factory() is asyncio.eager_task_factory
    return loop if is_eager else None
