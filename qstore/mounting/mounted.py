"""The result of `mount`: the models of the stores, and their repositories on a session or an engine."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, overload

from pydantic import TypeAdapter
from sqlalchemy import Connection, Engine, MetaData, delete
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from qstore import models
from qstore.activity import ActivityRepository, AsyncActivityRepository
from qstore.backends.aio.binds import AsyncBind, is_async
from qstore.backends.aio.database import async_database_for
from qstore.backends.binding import database_for
from qstore.backends.binds import Bind
from qstore.backends.database.transaction import StoreContext
from qstore.common.clock import Clock
from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.formats import ALL_FORMATS
from qstore.formats.naming import Naming
from qstore.localkv import AsyncLocalKvRepository, LocalKvRepository
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository
from qstore.migrate.create_all import extend_create_all
from qstore.mounting.classes import map_classes
from qstore.queues.repository import Deletions
from qstore.repository import AsyncRepository
from qstore.stores import ACTIVITY, ALL_STORES, LOCALKV, LOCALQUEUE, TRANSPORT, Store
from qstore.transport import AsyncTransportRepository, Event, TransportRepository

SYNC_BINDS = (Session, Connection, Engine, scoped_session, sessionmaker)


@dataclass(frozen=True, slots=True)
class MountedQueue:
    """A queue that `mount` has added, with the mapped classes of its tables.

    `MountedStores.queue` returns it. Use the classes only to read. To change messages, use a repository.
    """

    name: str
    """The name of the queue. A queue without a name is called `transport` or `localqueue`."""
    store: str
    """`transport` for an ordered queue, otherwise `localqueue`."""
    naming: Naming
    """The names of the queue's tables. Pass it to a function of `qstore.migrate` to migrate only this queue."""
    Message: type[Any]
    """The mapped class of the messages."""
    DeadLetter: type[Any]
    """The mapped class of the dead letters."""
    _group: type[Any] | None = None

    @property
    def Group(self) -> type[models.TransportGroup]:  # noqa: N802  it is a class
        """The mapped class of the groups. Only an ordered queue has it."""
        if self._group is None:
            raise AttributeError(f"the queue {self.name!r} has no Group, because it is not an ordered queue")
        return self._group

    def __repr__(self) -> str:
        return f"<queue {self.name!r} mounted under {self.naming.prefix!r}>"


class MountedStores:
    """The stores that `mount` has added to an application's metadata.

    The methods `transport`, `localqueue`, `localkv` and `activity` take a bind and return a repository. That costs
    almost nothing, so you can call them in each request. With an engine, each operation of the repository commits by
    itself. With a session or connection, you commit: qstore never commits, rolls back or closes what you pass.

    The attributes such as `QueueMessage`, `TransportMessage` and `KvEntry` are mapped classes for `select()`. Only
    those of mounted stores exist, and those of a named queue are in `queue(name)`. Use them only to read.

    Example:
        ```python
        from sqlalchemy import func, select

        stores = qstore.mount(Base, prefix="shop_", queues=["mails"])
        Base.metadata.create_all(engine)

        stores.localqueue(session, name="mails").send({"to": "ada@example.org"})
        session.commit()
        assert session.scalar(select(func.count()).select_from(stores.queue("mails").Message)) == 1
        ```
    """

    if TYPE_CHECKING:
        TransportMessage: type[models.TransportMessage]
        TransportGroup: type[models.TransportGroup]
        TransportDeadLetter: type[models.TransportDeadLetter]
        KvMeta: type[models.KvMeta]
        KvEntry: type[models.KvEntry]
        QueueMeta: type[models.QueueMeta]
        QueueMessage: type[models.QueueMessage]
        QueueDeadLetter: type[models.QueueDeadLetter]
        ActivityAttempt: type[models.ActivityAttempt]
        ActivityTotal: type[models.ActivityTotal]
        ActivityWorker: type[models.ActivityWorker]
        ActivityPause: type[models.ActivityPause]

    def __init__(self, naming: Naming) -> None:
        self.naming = naming
        """The names of the tables. Pass it as `naming=` to the functions of `qstore.migrate`."""
        self.stores: tuple[str, ...] = ()
        """The kinds of the mounted stores, without the named queues."""
        self.queues: tuple[str, ...] = ()
        """The names of the queues in the format of the localqueue."""
        self.ordered_queues: tuple[str, ...] = ()
        """The names of the queues in the format of the transport."""
        self._queues: dict[str, MountedQueue] = {}
        self._contexts: dict[tuple[str, str | None], StoreContext] = {}
        """The context of each store, by its kind and the name of its queue (None if it has no name)."""
        self._deletions: dict[str, Deletions] = {}
        """For each queue of tasks, what records the calls that the application deletes through its repository."""

    def queue(self, name: str) -> MountedQueue:
        """Return the mapped classes and the naming of a queue.

        Args:
            name: One of `queues` or `ordered_queues`. For a queue without a name: `"transport"` or `"localqueue"`.

        Raises:
            InvalidInput: No mounted queue has this name.
        """
        if not isinstance(name, str):
            raise InvalidType.of("name", name, "the name of a queue (str)")
        if name not in self._queues:
            known = f"one of {', '.join(self._queues)}" if self._queues else "a mounted queue (there is none)"
            raise InvalidInput(
                "name", f"expected {known}, found {short_repr(name)}. Add it to `queues` or `ordered_queues` of mount()"
            )
        return self._queues[name]

    @overload
    def transport(
        self, bind: Bind, *, name: str | None = None, clock: Clock | None = None
    ) -> TransportRepository[Event]: ...
    @overload
    def transport[EventT = Event](
        self,
        bind: Bind,
        *,
        name: str | None = None,
        event_type: type[EventT] | TypeAdapter[EventT],
        clock: Clock | None = None,
    ) -> TransportRepository[EventT]: ...
    @overload
    def transport(
        self, bind: AsyncBind, *, name: str | None = None, clock: Clock | None = None
    ) -> AsyncTransportRepository[Event]: ...
    @overload
    def transport[EventT = Event](
        self,
        bind: AsyncBind,
        *,
        name: str | None = None,
        event_type: type[EventT] | TypeAdapter[EventT],
        clock: Clock | None = None,
    ) -> AsyncTransportRepository[EventT]: ...
    def transport(
        self, bind: Any, *, name: str | None = None, event_type: Any = Event, clock: Clock | None = None
    ) -> Any:
        """Return the repository of a transport, the queue that keeps the order within each group.

        Args:
            bind: An engine, connection, session or sessionmaker. With a connection or session, the operations are part
                of your transaction. With an async bind, you get an `AsyncTransportRepository`.
            name: One of `ordered_queues`. By default, the transport without a name.
            event_type: The type of the events: any type that pydantic supports, or a `TypeAdapter`.
            clock: A function that returns epoch seconds, in place of `time.time`. Only SQLite accepts it.

        Raises:
            InvalidInput: This transport is not mounted, or `bind` is not a bind of SQLAlchemy.
        """
        return self._with_deletions(name, self._repository(TRANSPORT, name, bind, clock, event_type=event_type))

    @overload
    def localkv(self, bind: Bind, *, clock: Clock | None = None, portable: bool = False) -> LocalKvRepository: ...
    @overload
    def localkv(
        self, bind: AsyncBind, *, clock: Clock | None = None, portable: bool = False
    ) -> AsyncLocalKvRepository: ...
    def localkv(self, bind: Any, *, clock: Clock | None = None, portable: bool = False) -> Any:
        """Return the repository of the key-value store.

        Args:
            bind: As in `transport`. With an async bind, you get an `AsyncLocalKvRepository`.
            clock: As in `transport`.
            portable: Allow only the keys and values that all implementations of the format support, as in
                `LocalKvRepository`.

        Raises:
            InvalidInput: The localkv is not mounted, or `bind` is not a bind of SQLAlchemy.
        """
        return self._repository(LOCALKV, None, bind, clock, portable=portable)

    @overload
    def localqueue(
        self, bind: Bind, *, name: str | None = None, clock: Clock | None = None
    ) -> LocalQueueRepository: ...
    @overload
    def localqueue(
        self, bind: AsyncBind, *, name: str | None = None, clock: Clock | None = None
    ) -> AsyncLocalQueueRepository: ...
    def localqueue(self, bind: Any, *, name: str | None = None, clock: Clock | None = None) -> Any:
        """Return the repository of a localqueue, the queue with delays and visibility timeouts.

        Args:
            bind: As in `transport`. With an async bind, you get an `AsyncLocalQueueRepository`.
            name: One of `queues`. By default, the localqueue without a name.
            clock: As in `transport`.

        Raises:
            InvalidInput: This localqueue is not mounted, or `bind` is not a bind of SQLAlchemy.
        """
        return self._with_deletions(name, self._repository(LOCALQUEUE, name, bind, clock))

    @overload
    def activity(self, bind: Bind, *, clock: Clock | None = None) -> ActivityRepository: ...
    @overload
    def activity(self, bind: AsyncBind, *, clock: Clock | None = None) -> AsyncActivityRepository: ...
    def activity(self, bind: Any, *, clock: Clock | None = None) -> Any:
        """Return the repository of the activity store, which records what the workers of all queues of this mount do.

        Args:
            bind: As in `transport`. With an async bind, you get an `AsyncActivityRepository`.
            clock: As in `transport`.

        Raises:
            InvalidInput: The activity store is not mounted, or `bind` is not a bind of SQLAlchemy.
        """
        return self._repository(ACTIVITY, None, bind, clock)

    def __repr__(self) -> str:
        parts = (*self.stores, *(f"queue {name!r}" for name in (*self.queues, *self.ordered_queues)))
        return f"<{', '.join(parts)} mounted under {self.naming.prefix!r}>"

    def _repository(self, kind: Store, name: str | None, bind: Any, clock: Clock | None, **arguments: Any) -> Any:
        """Create a repository or, for an async bind, its async twin."""
        try:
            context = self._contexts[kind.format.store, name]
        except KeyError, TypeError:
            context = None
        context = context or self._find_context(kind.name, name)
        if clock is not None:
            context = _with_clock(context, clock)
        if isinstance(bind, SYNC_BINDS):
            return kind.repository(database_for(bind, context), **arguments)
        if not is_async(bind):
            raise InvalidType.of("bind", bind, "a SQLAlchemy engine, connection, session or sessionmaker")
        return kind.async_repository(async_database_for(bind, context), **arguments)

    def _with_deletions(self, name: str | None, repository: Any) -> Any:
        """Let the new repository of a queue record its deletions, if the queue has tasks. Returns the repository."""
        if name in self._deletions:
            sync: Any = repository._sync if isinstance(repository, AsyncRepository) else repository
            sync._deletions = self._deletions[name]
        return repository

    def _find_context(self, store: str, name: str | None) -> StoreContext:
        """Return the context for the `name` "transport" or "localqueue". For any other name, raise InvalidInput."""
        if name is None:
            names = [queue_name for kind, queue_name in self._contexts if kind == store and queue_name]
            others = f", only {', '.join(self.stores)}" if self.stores else ""
            choice = f", or pass one of these as `name`: {', '.join(names)}" if names else ""
            raise InvalidInput(
                "stores", f"{store} is not mounted{others}. Add it to the argument `stores` of mount(){choice}"
            )
        queue = self.queue(name)
        if queue.store != store:
            raise InvalidInput(
                "name", f"{name!r} is a {queue.store}, not a {store}. Use stores.{queue.store}(bind, name={name!r})"
            )
        return self._contexts[store, None]

    def _namings(self) -> list[Naming]:
        return [self.naming, *(queue.naming for queue in self._queues.values())]

    def _add(self, naming: Naming, store: str, metadata: MetaData, base: type | None) -> None:
        kind = ALL_STORES[store]
        name = naming.queue
        mapped = map_classes(kind, naming, metadata, base)
        if name is None:
            for native, mapped_class in zip(kind.mapped, mapped, strict=True):
                setattr(self, native.__name__, mapped_class)
        extend_create_all(metadata, naming, store)
        context = self._contexts[store, name] = StoreContext(naming, store, None)
        context.write_to_store = delete(mapped[-1])
        writes = metadata.info.setdefault("qstore_writes", {})
        for prefix in (naming.prefix, self.naming.prefix):
            writes.setdefault(prefix, context.write_to_store)
        if kind is TRANSPORT:
            dead_letter, group, message = mapped
            self._queues[name or store] = MountedQueue(name or store, store, naming, message, dead_letter, group)
        elif kind is LOCALQUEUE:
            _, dead_letter, message = mapped
            self._queues[name or store] = MountedQueue(name or store, store, naming, message, dead_letter)
        if name is None:
            self.stores = tuple(store_name for store_name in ALL_FORMATS if store_name in (*self.stores, store))
        elif kind is TRANSPORT:
            self.ordered_queues += (name,)
        else:
            self.queues += (name,)


def _with_clock(context: StoreContext, clock: Clock) -> StoreContext:
    """Return a copy of a store's context that uses `clock`."""
    timed = StoreContext(context.naming, context.names.store, clock)
    timed.write_to_store = context.write_to_store
    timed.found = context.found
    return timed
