"""The part of `Tasks` that knows its queues and stores, but no task."""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import cache, cached_property, partial
from typing import Any, overload

from pydantic import TypeAdapter

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.binds import Bind
from qstore.calls.limits import LimitQueue
from qstore.calls.operations import Calls
from qstore.calls.places import MountedPlace, MountedTables
from qstore.calls.stored import StoredCall
from qstore.calls.stores import AsyncQueue, CallStores, SyncQueue
from qstore.clock import Clock
from qstore.errors import InvalidType
from qstore.localkv import AsyncLocalKvRepository, LocalKvRepository
from qstore.mounting import MountedStores
from qstore.stores import LOCALKV
from qstore.tasks.middleware import Middleware
from qstore.validation import check_choice

_ANY_JSON: TypeAdapter[Any] = TypeAdapter(Any)


class TaskQueues(ABC):
    """The queues of a `Tasks`, which sets these attributes."""

    queues: tuple[str, ...]
    ordered_queues: tuple[str, ...]
    all_queues: tuple[str, ...]
    stores: MountedStores
    clock: Clock | None
    middleware: tuple[Middleware, ...] = ()
    """The first one is the outermost."""

    def add_middleware(self, middleware: Middleware) -> None:
        """Let a middleware surround each later send and each later run of a task, also in workers that exist already.

        Args:
            middleware: An instance of a subclass of `Middleware`. The middleware that is added first is the outermost.

        Raises:
            InvalidType: It is no instance of `Middleware`.
        """
        if not isinstance(middleware, Middleware):
            raise InvalidType.of("middleware", middleware, "an instance of a subclass of qstore.Middleware")
        self.middleware += (middleware,)

    def _instrument(self, middleware: Middleware) -> None:
        """Put a middleware of qstore outside those of the application. It replaces an earlier one of its class."""
        self.middleware = (middleware, *(each for each in self.middleware if type(each) is not type(middleware)))

    def check_queue(self, name: str | None, field: str = "queue") -> str:
        """Return the name of a queue, or that of the default one for None. InvalidInput if it is unknown."""
        return self.all_queues[0] if name is None else check_choice(field, name, self.all_queues)

    @abstractmethod
    def limit_queues_of(self, call: StoredCall) -> list[LimitQueue]:
        """Return the lines in which a call can wait for its limits. There are none if it cannot be read."""

    @overload
    def repository(self, bind: Bind, name: str) -> SyncQueue: ...
    @overload
    def repository(self, bind: AsyncBind, name: str) -> AsyncQueue: ...
    def repository(self, bind: Bind | AsyncBind, name: str) -> SyncQueue | AsyncQueue:
        """Return the repository of a queue. In an ordered one, the events are plain JSON values."""
        if name in self.ordered_queues:
            return self.stores.transport(bind, name=name, event_type=_ANY_JSON, clock=self.clock)
        return self.stores.localqueue(bind, name=name, clock=self.clock)

    @overload
    def localkv(self, bind: Bind) -> LocalKvRepository: ...
    @overload
    def localkv(self, bind: AsyncBind) -> AsyncLocalKvRepository: ...
    def localkv(self, bind: Bind | AsyncBind) -> LocalKvRepository | AsyncLocalKvRepository:
        """Return the localkv, which has unique keys, results and the ticks of schedules."""
        return self.stores.localkv(bind, clock=self.clock)

    def call_stores(self, bind: Bind) -> CallStores:
        """Return all stores of calls on a bind. Each repository is created at its first use."""
        return CallStores(self.all_queues, cache(partial(self.repository, bind)), partial(self.localkv, bind))

    def calls_on(self, bind: Bind) -> Calls:
        """Return what finds and changes the calls of these queues."""
        mount = self.stores.naming
        queues = [MountedPlace(each.name, each.store, each.naming, mount, bind) for each in self._tables]
        return Calls([*queues, MountedPlace(LOCALKV.name, LOCALKV.name, mount, mount, bind)], self.clock)

    @cached_property
    def _tables(self) -> list[MountedTables]:
        queues = map(self.stores.queue, self.all_queues)
        return [MountedTables(queue.name, queue.store, queue.naming, self.stores.naming) for queue in queues]
