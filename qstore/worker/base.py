"""What `Worker` and `AsyncWorker` share: their queues."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from typing import Self

from qstore.errors import InvalidInput, InvalidType, QstoreError
from qstore.worker.run import Run
from qstore.worker.settings import Settings
from qstore.worker.signals import stop_on_signals


class BaseWorker(ABC):
    """A worker for one queue or several."""

    def __init__(self, settings: Settings, *others: Settings) -> None:
        self.settings, self._others = settings, others
        self._run: Run | None = None
        self._is_running = self._is_stopped = False
        self._prepare()

    @classmethod
    def combine(cls, workers: Iterable[Self]) -> Self:
        """Return one worker for the queues of several. Each queue keeps its handler, concurrency and other options.

        It handles signals unless one of them has `handle_signals=False`. It enters a `lifespan` once, also if several
        of them have it. The given workers do not change.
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
        """Return a new worker for some of the `queues`."""
        if isinstance(names, str) or not isinstance(names, Iterable):
            raise InvalidType.of("names", names, "a list of the names of queues")
        names = list(names)
        if (unknown := [name for name in names if name not in self.queues]) or not names:
            found = repr(unknown[0]) if unknown else "none"
            raise InvalidInput("queues", f"expected queues of this worker ({', '.join(self.queues)}), found {found}")
        return copy(self)._with([each for each in self.all_settings if each.queue.name in names])

    @property
    def all_settings(self) -> tuple[Settings, ...]:
        """The settings of each queue. `settings` are those of the first."""
        return (self.settings, *self._others)

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of the worker's queues."""
        return tuple(each.queue.name for each in self.all_settings)

    @property
    def is_healthy(self) -> bool:
        """Whether the worker runs, and none of its work with the stores has been stuck for 30 seconds."""
        return (run := self._run) is not None and run.is_healthy

    @abstractmethod
    def stop(self) -> None:
        """Stop the worker."""

    def __repr__(self) -> str:
        return f"<{self}>"

    def __str__(self) -> str:
        if not self._others:
            return f"worker {self.settings}"
        return "worker " + "; ".join(f"{each} from {each.queue.name}" for each in self.all_settings)

    @abstractmethod
    def _prepare(self) -> None:
        """Create what this kind of worker keeps between its runs."""

    def _with(self, all_settings: list[Settings]) -> Self:
        BaseWorker.__init__(self, *map(copy, all_settings))
        return self

    @contextmanager
    def _running(self) -> Iterator[None]:
        if self._is_running:
            raise QstoreError("this worker is already running")
        self._is_running = True
        try:
            yield
        finally:
            self._run, self._is_running, self._is_stopped = None, False, False

    def _stopping_on_signals(self, *, repeat: bool = False) -> AbstractContextManager[None]:
        is_wanted = all(each.handle_signals for each in self.all_settings)
        return stop_on_signals(self.stop, repeat=repeat) if is_wanted else nullcontext()
