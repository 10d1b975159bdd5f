"""Run the async repositories from sync tests, on an event loop in another thread."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from functools import wraps
from threading import Thread
from typing import Any, cast


class EventLoop:
    """Event loop that runs in its own thread until it is closed."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._closing = False
        self._thread = Thread(target=self._run, name="event loop", daemon=True)
        self._thread.start()

    def run[T](self, work: Awaitable[T]) -> T:
        """Run an awaitable in the loop and return its result. Any thread can call this."""
        return asyncio.run_coroutine_threadsafe(_awaited(work), self._loop).result()

    def close(self) -> None:
        """Stop the loop. No task may be running in it."""
        left = self.run(_other_tasks())
        self._closing = True
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        assert not left, left

    def sync(self, repository: Any) -> Any:
        """Wrap an async repository so that its methods can be called without `await`."""
        loop = self

        class Awaiting:
            def __getattr__(self, name: str) -> Any:
                found = getattr(repository, name)
                if name in ("typed", "lock", "topic", "cache"):
                    return lambda *args, **kwargs: loop.sync(found(*args, **kwargs))
                return loop._awaiting(found) if callable(found) else found

            def __repr__(self) -> str:
                return repr(repository)

            def __enter__(self) -> Any:
                loop.run(repository.__aenter__())
                return self

            def __exit__(self, *error: object) -> None:
                loop.run(repository.__aexit__(*error))

        return cast(Any, Awaiting())

    def _run(self) -> None:
        while not self._closing:
            # An exception such as KeyboardInterrupt stops the asyncio loop. It is also the result of the task.
            with suppress(KeyboardInterrupt, SystemExit):
                self._loop.run_forever()

    def _awaiting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            result = self.run(_call(method, args, kwargs))
            return self._iterated(result) if isinstance(result, AsyncIterator) else result

        return call

    def _iterated[T](self, results: AsyncIterator[T]) -> Iterator[T]:
        while True:
            try:
                yield self.run(anext(results))
            except StopAsyncIteration:
                return


async def _call(method: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    result = method(*args, **kwargs)
    return await result if isinstance(result, Awaitable) else result


async def _awaited[T](work: Awaitable[T]) -> T:
    return await work


async def _other_tasks() -> set[asyncio.Task[Any]]:
    await asyncio.sleep(0)
    return asyncio.all_tasks() - {cast("asyncio.Task[Any]", asyncio.current_task())}
