"""Sends with an async engine from a sync task of an async worker. Such a task cannot await."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from typing import Any, Never

from qstore.tasks.sending.message import Sent
from qstore.worker.handler import loop_of_thread


def loop_to_send_on() -> asyncio.AbstractEventLoop | None:
    """In the thread of such a task, return the worker's event loop. None where the caller can await."""
    if (loop := loop_of_thread.get()) is not None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return loop
    return None


def send_on(loop: asyncio.AbstractEventLoop, sending: Coroutine[Any, Any, Any]) -> Sent | list[Sent]:
    """Run a send on the loop, and wait for its result."""
    result = asyncio.run_coroutine_threadsafe(sending, loop).result()
    return _FinishedList(result) if isinstance(result, list) else _FinishedSent(result.queue, result.id, result.is_new)


class _Finished(Coroutine[Any, Any, Any]):
    """A result that is also a coroutine that returns it, because the task may pass it to `asyncio.run`."""

    def send(self, _value: Any, /) -> Never:
        raise StopIteration(self)

    def throw(self, error: Any, *_: Any) -> Never:
        raise error

    def close(self) -> None:
        pass

    def __await__(self) -> Generator[Any, Any, Any]:
        yield from ()
        return self


class _FinishedSent(Sent, _Finished):
    __hash__ = Sent.__hash__

    def __eq__(self, other: object) -> bool:
        return other == self._plain()

    def __repr__(self) -> str:
        return repr(self._plain())

    def _plain(self) -> Sent:
        return Sent(self.queue, self.id, self.is_new)


class _FinishedList(list[Sent], _Finished):
    pass
