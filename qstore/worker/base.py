"""The base class of `Worker` and `AsyncWorker`, and the code that enters their `lifespan`."""

import logging
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from contextvars import ContextVar, copy_context
from copy import copy
from typing import Any, Self

from sqlalchemy import Engine

from qstore.backends.backend import backend_of
from qstore.backends.database.errors import display_name
from qstore.errors import InvalidInput, InvalidType, QstoreError
from qstore.repository.connections import engine_behind
from qstore.worker.logs import log
from qstore.worker.loop import WorkerLoop
from qstore.worker.process import stop_on_signals
from qstore.worker.sessions.base import listen_to_sessions
from qstore.worker.settings import Settings


class BaseWorker(ABC):
    """A worker for one queue or several."""

    def __init__(self, settings: Settings, *others: Settings) -> None:
        self.settings = settings
        self._other_settings = others
        self._worker_loop: WorkerLoop | None = None
        self._is_running = False
        self._is_stopped = False
        if settings.session is not None:
            listen_to_sessions()
        self._prepare()

    @classmethod
    def combine(cls, workers: Iterable[Self]) -> Self:
        """Return one worker for the queues of several workers, which do not change.

        Each queue keeps its handler, its threads and its options, and queues that shared a `total_concurrency` still
        share it. The new worker handles signals unless one of the workers has `handle_signals=False`. It enters a
        `lifespan` once, also if several workers have it.

        Args:
            workers: At least one worker. All must be sync, or all async.

        Raises:
            InvalidInput: The list is empty, or has something else than workers of this class.

        Example:
            ```python
            default = tasks.worker(sessions, queues=["default"])
            emails = tasks.worker(sessions, queues=["emails"], max_attempts=3)
            qstore.Worker.combine([default, emails]).run()
            ```
        """
        if not isinstance(workers, Iterable):
            raise InvalidType.of("workers", workers, "a list of workers")
        all_settings: list[Settings] = []
        for worker in workers:
            if not isinstance(worker, cls):
                raise InvalidType.of("workers", worker, f"only instances of {cls.__name__}")
            all_settings += worker.all_settings
        if not all_settings:
            raise InvalidInput("workers", "expected at least one worker, found none")
        return cls.__new__(cls)._with(all_settings)

    def only(self, names: Iterable[str]) -> Self:
        """Return a new worker for some of this worker's queues, as `qstore work --queues` does.

        Args:
            names: At least one of the names in `queues`.

        Raises:
            InvalidInput: The list is empty, or has an unknown name.
        """
        if isinstance(names, str) or not isinstance(names, Iterable):
            raise InvalidType.of("names", names, "a list of the names of queues")
        names = list(names)
        unknown = [name for name in names if name not in self.queues]
        if unknown or not names:
            found = repr(unknown[0]) if unknown else "none"
            raise InvalidInput("queues", f"expected queues of this worker ({', '.join(self.queues)}), found {found}")
        return copy(self)._with([settings for settings in self.all_settings if settings.queue.name in names])

    @property
    def all_settings(self) -> tuple[Settings, ...]:
        """The settings of each queue. The attribute `settings` has those of the first queue."""
        return (self.settings, *self._other_settings)

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of the worker's queues."""
        return tuple(settings.queue.name for settings in self.all_settings)

    @property
    def is_healthy(self) -> bool:
        """Whether the worker runs and reaches its database, for a health check.

        It is false if the claims, the acks, the schedules or the heartbeat have made no progress for 30 seconds, so
        also while ticks keep failing. A function in `periodic` that fails has no effect on it.
        """
        worker_loop = self._worker_loop  # read it once: another thread can reset it
        return worker_loop is not None and worker_loop.is_healthy

    @abstractmethod
    def stop(self) -> None:
        """Stop the worker."""

    def __repr__(self) -> str:
        return f"<{self}>"

    def __str__(self) -> str:
        if not self._other_settings:
            return f"worker {self.settings}"
        return "worker " + "; ".join(f"{settings} from {settings.queue.name}" for settings in self.all_settings)

    def _log_start(self) -> None:
        """Name the databases too, because a worker in the wrong folder finds an empty file, and idles."""
        engines = (engine_behind(settings.queue) for settings in self.all_settings)
        databases = dict.fromkeys(map(_location, engines))
        log(logging.INFO, "started %s, on %s", self, " and ".join(databases))

    @abstractmethod
    def _prepare(self) -> None:
        """Create the state that a sync or an async worker keeps between its runs."""

    def _with(self, all_settings: list[Settings]) -> Self:
        """Initialize this object, which is new or a copy, with copies of these settings."""
        BaseWorker.__init__(self, *map(copy, all_settings))
        return self

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Mark the worker as running during the block. Afterwards it can run again, also if it was stopped."""
        if self._is_running:
            raise QstoreError("this worker is already running")
        self._is_running = True
        try:
            yield
        finally:
            self._worker_loop = None
            self._is_running = False
            self._is_stopped = False

    def _stopping_on_signals(self, *, repeat: bool = False) -> AbstractContextManager[None]:
        """Return a context manager in which SIGTERM and Ctrl-C stop the worker, unless `handle_signals` is off.

        `repeat`: afterwards, raise the signal again if the application has no handler for it.
        """
        if all(settings.handle_signals for settings in self.all_settings):
            return stop_on_signals(self.stop, repeat=repeat)
        return nullcontext()


Variables = dict[ContextVar[Any], object]


@contextmanager
def lifespans(all_settings: Sequence[Settings]) -> Iterator[Variables]:
    """Enter the lifespans. Yields the context variables that they have set, because threads do not inherit them."""
    before = copy_context()
    with _unsuppressed() as note_error, ExitStack() as stack:
        for function in _lifespan_functions(all_settings):
            stack.enter_context(_checked_sync_lifespan(function()))
            stack.push(note_error)
        yield {key: value for key, value in copy_context().items() if key not in before or before[key] is not value}


@asynccontextmanager
async def async_lifespans(all_settings: Sequence[Settings]) -> AsyncIterator[None]:
    """Enter the lifespans of an async worker, which may be sync or async."""
    with _unsuppressed() as note_error:
        async with AsyncExitStack() as stack:
            for function in _lifespan_functions(all_settings):
                lifespan = function()
                if isinstance(lifespan, AbstractAsyncContextManager):
                    await stack.enter_async_context(lifespan)
                else:
                    stack.enter_context(_checked_sync_lifespan(lifespan))
                stack.push(note_error)
            yield


def _lifespan_functions(all_settings: Sequence[Settings]) -> list[Callable[[], object]]:
    """Return each `lifespan` function once, also if several queues have it."""
    functions = [settings.lifespan for settings in all_settings if settings.lifespan is not None]
    return [function for index, function in enumerate(functions) if function not in functions[:index]]


def _checked_sync_lifespan(lifespan: object) -> AbstractContextManager[object]:
    if isinstance(lifespan, AbstractContextManager):
        return lifespan
    if isinstance(lifespan, AbstractAsyncContextManager):
        raise InvalidType("lifespan", "expected a sync context manager, found an async one: use an async worker")
    raise InvalidType.of("lifespan", lifespan, "a context manager as its result, as with @contextmanager")


@contextmanager
def _unsuppressed() -> Iterator[Callable[..., None]]:
    """Keep lifespans from suppressing the worker's errors.

    This yields a callback for `ExitStack.push`, which the caller pushes after each lifespan. So the callback sees an
    error before the lifespan does, and the error is raised again after the block.
    """
    errors: list[BaseException | None] = []

    def note_error(_kind: object, error: BaseException | None, _traceback: object) -> None:
        errors.append(error)

    yield note_error
    for error in errors:
        if error is not None:
            raise error


def _location(engine: Engine) -> str:
    """Return the absolute path of an engine's file, or the URL of its server without passwords."""
    path = engine.url.database
    is_path = backend_of(engine).has_write_lock and "uri" not in engine.url.query
    return os.path.abspath(path) if path and is_path else display_name(engine)
