"""What differs between a worker with threads and one with asyncio tasks.

The rest of the worker is written once, as sync code. For tasks it runs in greenlets, as in SQLAlchemy's asyncio
extension.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from sqlalchemy.util import await_only
from typing_extensions import override

from qstore.worker.delivery import Delivery
from qstore.write_session import async_write_session, write_session


class Runtime(ABC):
    """Runs the calls of a worker."""

    def __init__(self) -> None:
        self._process = os.getpid()

    @contextmanager
    def ending_forked_children(self) -> Iterator[None]:
        """End a process that the handler has forked when it leaves the handler. Only the parent has the message."""
        error: BaseException | None = None
        try:
            yield
        except BaseException as raised:
            error = raised
            raise
        finally:
            if os.getpid() != self._process:
                code = error.code if isinstance(error, SystemExit) else error is not None
                os._exit(code if isinstance(code, int) else 1)

    @abstractmethod
    def new_lock(self) -> AbstractContextManager[object]:
        """Return a lock."""

    @abstractmethod
    def call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a method of the repository."""

    def claim(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a method of the repository that waits for messages."""
        return self.call(method, *args, **kwargs)

    @abstractmethod
    def run_handler(self, delivery: Delivery, handler: Callable[..., Any], *args: Any) -> None:
        """Run the handler."""

    @abstractmethod
    def open_session(self, factory: Any) -> AbstractContextManager[Any]:
        """Return a session that takes SQLite's write lock with its first statement, and is committed at the end."""

    @abstractmethod
    def interrupt(self, delivery: Delivery) -> None:
        """End a handler as far as that is possible."""

    @abstractmethod
    def pause(self, duration: float) -> None:
        """Sleep."""


class Threads(Runtime):
    """Each handler runs in a thread."""

    @override
    def new_lock(self) -> AbstractContextManager[object]:
        return threading.Lock()

    @override
    def call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs)

    @override
    def run_handler(self, delivery: Delivery, handler: Callable[..., Any], *args: Any) -> None:
        with self.ending_forked_children():
            result = handler(*args)
        if result is not None and inspect.iscoroutine(result):
            result.close()
            raise TypeError("the handler returned a coroutine, which a Worker cannot await: use AsyncWorker")

    @override
    def open_session(self, factory: Any) -> AbstractContextManager[Any]:
        return write_session(factory, lazy=True)

    @override
    def interrupt(self, delivery: Delivery) -> None:
        """End the transaction of the handler on SQLite. Python cannot stop the thread."""
        delivery.release_write_lock()

    @override
    def pause(self, duration: float) -> None:
        time.sleep(duration)


class Tasks(Runtime):
    """Each handler runs in an asyncio task."""

    def __init__(self) -> None:
        super().__init__()
        self._claim: asyncio.Future[Any] | None = None
        self._has_ended = False

    def end_claim(self) -> None:
        """Let a claim that waits for messages return without one."""
        self._has_ended = True
        if self._claim is not None:
            self._claim.cancel()

    @override
    def claim(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._claim = asyncio.ensure_future(method(*args, **kwargs))
        try:
            return await_only(self._claim)
        except asyncio.CancelledError:
            if self._has_ended:
                return []
            raise

    @override
    def new_lock(self) -> AbstractContextManager[object]:
        return _AwaitedLock()

    @override
    def call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return await_only(method(*args, **kwargs))

    @override
    def run_handler(self, delivery: Delivery, handler: Callable[..., Any], *args: Any) -> None:
        async def handle() -> SystemExit | None:
            try:
                with self.ending_forked_children():  # in this task: a child must not go on with the other tasks
                    result = await handler(*args)
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError("the handler returned a coroutine: await it")
            except SystemExit as error:  # a task that raises it ends the event loop
                return error
            return None

        task = asyncio.create_task(handle())
        delivery.cancel = task.cancel
        if (error := await_only(task)) is not None:
            raise error

    @override
    @contextmanager
    def open_session(self, factory: Any) -> Iterator[Any]:
        opened = async_write_session(factory, lazy=True)
        session = await_only(opened.__aenter__())
        try:
            yield session
        except BaseException as error:
            if not await_only(opened.__aexit__(type(error), error, error.__traceback__)):
                raise
        else:
            await_only(opened.__aexit__(None, None, None))

    @override
    def interrupt(self, delivery: Delivery) -> None:
        if delivery.cancel is not None:
            delivery.cancel()

    @override
    def pause(self, duration: float) -> None:
        await_only(asyncio.sleep(duration))


class _AwaitedLock:
    """A lock of asyncio for code that runs in a greenlet."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    def __enter__(self) -> None:
        await_only(self._lock.acquire())

    def __exit__(self, *_: object) -> None:
        self._lock.release()
