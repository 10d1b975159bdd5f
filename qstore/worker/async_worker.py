"""A worker whose handlers run in asyncio tasks."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeVar, Unpack, overload

from sqlalchemy.util import greenlet_spawn

from qstore.backends.aio.extra import asynchronous_extra
from qstore.backends.database.cancellation import wait_for
from qstore.errors import QstoreError
from qstore.validation import Seconds
from qstore.worker.duties import INTERVAL
from qstore.worker.reports import log
from qstore.worker.run import Mode, Run
from qstore.worker.runtime import Tasks
from qstore.worker.settings import Settings, WorkerOptions
from qstore.worker.signals import stop_on_signals

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker

    S = TypeVar("S", bound=AsyncSession)


M = TypeVar("M")
M_co = TypeVar("M_co", covariant=True)

CANCELLATION_TIME = 5.0
"""Seconds in which cancelled handlers can clean up when the worker stops."""

LONGEST_CLEANUP = 60.0
"""The same while the worker runs. If all handlers need longer, they ignore their cancellation."""


class AsyncTransport(Protocol[M_co]):
    """An AsyncTransportRepository, whose messages are leases with its type of events."""

    async def claim_many(self, worker_id: str, max_groups: int, visibility: Seconds = 30) -> Sequence[M_co]:
        """Lease messages."""


class AsyncLocalQueue(Protocol[M_co]):
    """An AsyncLocalQueueRepository."""

    async def receive(self, max_messages: int = 1, *, visibility_timeout: Seconds = 30) -> Sequence[M_co]:
        """Receive messages."""


class AsyncWorker:
    """The async twin of `Worker`: it awaits an async function for each message.

    The arguments are the same, but `session` is an async_sessionmaker or async_scoped_session, and `concurrency` the
    number of tasks. `on_event` and the context manager of `around` can be async. A handler is cancelled if it runs
    longer than `timeout`, or if another worker has taken its message.

    `async with AsyncWorker(…):` handles messages in the background, for example in the lifespan of a web application.
    If the tables are missing there, the worker logs this, and goes on when they exist.
    """

    @overload
    def __init__(
        self,
        queue: AsyncTransport[M] | AsyncLocalQueue[M],
        handler: Callable[[M], Awaitable[object]],
        *,
        session: None = None,
        **options: Unpack[WorkerOptions],
    ) -> None: ...
    @overload
    def __init__(
        self,
        queue: AsyncTransport[M] | AsyncLocalQueue[M],
        handler: Callable[[S, M], Awaitable[object]],
        *,
        session: async_sessionmaker[S] | async_scoped_session[S],
        **options: Unpack[WorkerOptions],
    ) -> None: ...
    def __init__(
        self,
        queue: Any,
        handler: Callable[..., Awaitable[object]],
        *,
        session: Any = None,
        **options: Unpack[WorkerOptions],
    ) -> None:
        """Check the arguments. The worker starts with `run`, `drain` or `async with`."""
        with asynchronous_extra():
            self.settings = Settings.checked(queue, handler, session, options, awaited=True)
        self._run: Run | None = None
        self._is_stopped = False
        self._background: asyncio.Task[int] | None = None

    @property
    def is_healthy(self) -> bool:
        """As `Worker.is_healthy`."""
        return (run := self._run) is not None and run.is_healthy

    async def run(self) -> None:
        """As `Worker.run`. If this task is cancelled, the handlers are cancelled and their messages returned."""
        with stop_on_signals(self.stop) if self.settings.handle_signals else nullcontext():
            log(logging.INFO, "started %s", self)
            await self._start("run")
            log(logging.INFO, "stopped %s", self)

    async def drain(self) -> int:
        """As `Worker.drain`."""
        self._is_stopped = False
        with stop_on_signals(self.stop, repeat=True) if self.settings.handle_signals else nullcontext():
            return await self._start("drain")

    def stop(self) -> None:
        """As `Worker.stop`."""
        self._is_stopped = True
        if self._run is not None:
            self._run.stop()
            with suppress(RuntimeError):  # the event loop has just been closed
                self._loop.call_soon_threadsafe(self._wake)

    async def __aenter__(self) -> Self:
        if self._background is not None:
            raise QstoreError("this worker is already running")
        self._background = asyncio.create_task(self._run_in_background())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        background, self._background = self._background, None
        if background is not None:
            if not background.done():  # otherwise, `stop` would end the next run
                self.stop()
            await background

    def __repr__(self) -> str:
        return f"<{self}>"

    def __str__(self) -> str:
        return f"worker {self.settings}"

    async def _run_in_background(self) -> int:
        try:
            return await self._start("background")
        except Exception as error:
            log(logging.ERROR, "%s has failed, and handles no more messages", self, error=error)
            raise

    async def _start(self, mode: Mode) -> int:
        if self._run is not None:
            raise QstoreError("this worker is already running")
        self._loop, self._change, self._runtime = asyncio.get_running_loop(), asyncio.Event(), Tasks()
        run = self._run = Run(self.settings, self._runtime, mode)
        if self._is_stopped:
            run.stop()
        supervising = asyncio.ensure_future(self._supervise(run))
        try:
            await asyncio.shield(supervising)
        except asyncio.CancelledError:
            run.stop(grace=0)
            self._wake()
            await wait_for(supervising)
            raise
        finally:
            self._run, self._is_stopped = None, False
        return run.result()

    def _wake(self) -> None:
        self._runtime.end_claim()
        self._change.set()

    async def _supervise(self, run: Run) -> None:
        duties = asyncio.create_task(greenlet_spawn(run.duties.run))
        tasks = {asyncio.create_task(greenlet_spawn(run.handle_messages)) for _ in range(self.settings.concurrency)}
        try:
            await self._wait_for_handlers(run, tasks)
        except Exception:  # no handler may go on without a renewal of its lease
            run.stop(grace=0)
            self._wake()
            await self._wait_for_handlers(run, tasks)
            raise
        finally:
            run.duties.end()
            run.stop()
            while not duties.done() and not run.is_overdue:
                await self._wait(run, {duties})
            for task in (duties, *tasks):
                task.cancel()

    async def _wait_for_handlers(self, run: Run, tasks: set[asyncio.Task[None]]) -> None:
        """Wait until all tasks have ended, except those whose handlers do not end."""
        while tasks and not run.is_overdue:
            if len(abandoned := run.store.abandoned) >= len(tasks):
                if run.store.is_stopped:
                    await asyncio.wait(tasks, timeout=CANCELLATION_TIME)
                    return
                if time.monotonic() >= max(delivery.ends_at for delivery in abandoned) + LONGEST_CLEANUP:
                    raise QstoreError(
                        f"all handlers ({len(tasks)}) run longer than the timeout of {self.settings.timeout:g} s, and"
                        " ignore their cancellation. Do not suppress asyncio.CancelledError, for example with `except:`"
                    )
            await self._wait(run, tasks)

    async def _wait(self, run: Run, tasks: set[asyncio.Task[None]]) -> None:
        """Wait a moment, and remove the tasks that have ended."""
        changed = asyncio.ensure_future(self._change.wait())
        done, _ = await asyncio.wait({changed, *tasks}, timeout=INTERVAL, return_when=asyncio.FIRST_COMPLETED)
        changed.cancel()
        self._change.clear()
        tasks -= done
        run.supervise()
