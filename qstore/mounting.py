"""Adds the tables of the stores, with a prefix, to the SQLAlchemy metadata of an application."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, overload

from pydantic import BaseModel, TypeAdapter
from sqlalchemy import Connection, Engine, MetaData, Table, delete
from sqlalchemy.orm import Session, registry, scoped_session, sessionmaker

from qstore import autogenerate, models
from qstore.backends.aio.binds import AsyncBind, is_async
from qstore.backends.aio.database import async_database_for
from qstore.backends.binding import database_for
from qstore.backends.binds import Bind
from qstore.backends.database.transaction import StoreContext
from qstore.clock import Clock
from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.formats import FORMATS, table_names
from qstore.localkv import AsyncLocalKvRepository, LocalKvRepository
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository
from qstore.migrate.create_all import follow_metadata
from qstore.naming import Naming
from qstore.stores import LOCALKV, LOCALQUEUE, STORES, TRANSPORT, Store
from qstore.transport import AsyncTransportRepository, Event, TransportRepository
from qstore.transport.records import EventT
from qstore.validation import check_list

SYNC_BINDS = (Session, Connection, Engine, scoped_session, sessionmaker)


class _WithoutSubclassHook:
    """Keeps `__init_subclass__` of the application's base from running for the classes of the stores.

    It can require arguments, or expect a class of the application.
    """

    def __init_subclass__(cls, **_: Any) -> None:
        pass


class MountedStores:
    """The stores that `mount` added to an application's metadata.

    It has a mapped class for each table, for use in `select()`, and a method for each store that returns a repository.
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

    def __init__(self, naming: Naming) -> None:
        self.naming = naming
        self.stores: tuple[str, ...] = ()
        self._contexts: dict[str, StoreContext] = {}

    @overload
    def transport(self, bind: Bind, *, clock: Clock | None = None) -> TransportRepository[Event]: ...
    @overload
    def transport(
        self, bind: Bind, *, event_type: type[EventT] | TypeAdapter[EventT], clock: Clock | None = None
    ) -> TransportRepository[EventT]: ...
    @overload
    def transport(self, bind: AsyncBind, *, clock: Clock | None = None) -> AsyncTransportRepository[Event]: ...
    @overload
    def transport(
        self, bind: AsyncBind, *, event_type: type[EventT] | TypeAdapter[EventT], clock: Clock | None = None
    ) -> AsyncTransportRepository[EventT]: ...
    def transport(self, bind: Any, *, event_type: Any = Event, clock: Clock | None = None) -> Any:
        """Return a transport repository. With a Connection or Session, it joins the caller's transaction.

        With an AsyncEngine, AsyncConnection or AsyncSession, this returns the async twin.
        """
        return self._repository(TRANSPORT, bind, clock, event_type=event_type)

    @overload
    def localkv(self, bind: Bind, *, clock: Clock | None = None, portable: bool = False) -> LocalKvRepository: ...
    @overload
    def localkv(
        self, bind: AsyncBind, *, clock: Clock | None = None, portable: bool = False
    ) -> AsyncLocalKvRepository: ...
    def localkv(self, bind: Any, *, clock: Clock | None = None, portable: bool = False) -> Any:
        """Return a key-value repository. `bind` as in `transport`."""
        return self._repository(LOCALKV, bind, clock, portable=portable)

    @overload
    def localqueue(self, bind: Bind, *, clock: Clock | None = None) -> LocalQueueRepository: ...
    @overload
    def localqueue(self, bind: AsyncBind, *, clock: Clock | None = None) -> AsyncLocalQueueRepository: ...
    def localqueue(self, bind: Any, *, clock: Clock | None = None) -> Any:
        """Return a queue repository. `bind` as in `transport`."""
        return self._repository(LOCALQUEUE, bind, clock)

    def __repr__(self) -> str:
        return f"<{', '.join(self.stores)} mounted under {self.naming.prefix!r}>"

    def _repository(self, kind: Store, bind: Any, clock: Clock | None, **arguments: Any) -> Any:
        """Create a repository or, for an async bind, its async twin."""
        store = kind.name
        if store not in self._contexts:
            raise InvalidInput(
                "stores",
                f"{store} is not mounted, only {', '.join(self.stores)}. Add it to the argument `stores` of mount()",
            )
        context = self._contexts[store] if clock is None else self._context(store, clock)
        if isinstance(bind, SYNC_BINDS):
            return kind.repository(database_for(bind, context), **arguments)
        if not is_async(bind):
            raise InvalidType.of("bind", bind, "a SQLAlchemy engine, connection, session or sessionmaker")
        return kind.async_repository(async_database_for(bind, context), **arguments)

    def _context(self, store: str, clock: Clock | None) -> StoreContext:
        context = StoreContext(self.naming, store, clock)
        context.write_to_store = delete(getattr(self, STORES[store].mapped[-1].__name__))
        return context

    def _add(self, store: str, metadata: MetaData, classes: registry, base: type | None) -> None:
        for native in STORES[store].mapped:
            table = _copy_table(native.__table__, store, self.naming, metadata)  # type: ignore[arg-type]  # it is a Table
            attributes = {"__doc__": native.__doc__, "__module__": native.__module__}
            # A subclass of the application's base: a session with `binds={Base: engine}` chooses the engine by it. The
            # class is abstract for the base, because it belongs to a registry of its own.
            mapped = (
                type(native.__name__, (), attributes)
                if base is None
                else type(base)(native.__name__, (_WithoutSubclassHook, base), {**attributes, "__abstract__": True})
            )
            classes.map_imperatively(mapped, table)
            setattr(self, native.__name__, mapped)
        follow_metadata(metadata, self.naming, store)
        self.stores = tuple(name for name in FORMATS if name in (*self.stores, store))
        self._contexts[store] = self._context(store, None)


def mount(
    base: type[Any] | MetaData,
    *,
    prefix: str = "qstore_",
    schema: str | None = None,
    stores: Iterable[str] = ("transport", "localkv", "localqueue"),
) -> MountedStores:
    """Add the tables of the stores, with a prefix, to the metadata of your application.

    Your next `alembic revision --autogenerate` creates the tables, and so does `create_all`. Or call
    `qstore.migrate.upgrade(engine, naming=stores.naming)`. A second call with the same prefix returns the same object,
    and adds any further stores to it. A call with another prefix adds separate stores. The mapped classes cannot
    conflict with your classes of the same name.
    """
    declarative = isinstance(base, type) and not hasattr(base, "__table__")
    metadata = base if isinstance(base, MetaData) else getattr(base, "metadata", None) if declarative else None
    if not isinstance(metadata, MetaData):
        raise InvalidType.of("base", base, "a declarative Base or a MetaData")
    if not isinstance(prefix, str):
        raise InvalidType.of("prefix", prefix, "str")
    naming = Naming(prefix, metadata.schema if schema is None else schema, metadata)
    wanted = (stores,) if isinstance(stores, str) else check_list("stores", stores, f"{', '.join(FORMATS)}")
    if not wanted or not all(isinstance(store, str) and store in FORMATS for store in wanted):
        raise InvalidInput("stores", f"expected some of {', '.join(FORMATS)}, found {short_repr(stores)}")
    mounts: dict[Naming, MountedStores] = metadata.info.setdefault("qstore_mounts", {})
    for other in mounts:
        if other != naming and str(other.prefix).lower() == prefix.lower():
            reason = "in another schema" if other.prefix == prefix else f"as {other.prefix!r}, and SQLite ignores case"
            raise InvalidInput("prefix", f"{prefix!r} is already mounted {reason}. Use another prefix")
    mounted = mounts.get(naming, MountedStores(naming))
    new = [store for store in FORMATS if store in wanted and store not in mounted.stores]
    taken = {table.fullname for table in metadata.tables.values()}
    for name in (naming.name(store, table) for store in new for table in table_names(store)):
        if (name if naming.schema is None else f"{naming.schema}.{name}") in taken:
            raise InvalidInput("prefix", f"your metadata already has a table {name}. Use another prefix")
    mounts[naming] = mounted
    classes = registry(metadata=metadata)
    # The classes of SQLModel are also pydantic models, which cannot be mapped like this.
    parent = base if isinstance(base, type) and not issubclass(base, BaseModel) else None
    for store in new:
        mounted._add(store, metadata, classes, parent)
    if "alembic" in sys.modules:  # perhaps an Alembic command has imported the application's models
        autogenerate.register()
    return mounted


def _copy_table(native: Table, store: str, naming: Naming, metadata: MetaData) -> Table:
    """Copy a table of a store to the application's metadata, with the prefix in its name."""
    name = naming.name(store, native.name)
    table = native.to_metadata(metadata, name=name, schema=naming.schema)  # type: ignore[arg-type]  # None is allowed
    table.primary_key.name = f"{name}_pkey"  # PostgreSQL's default, whatever the metadata's naming convention
    table.indexes.clear()  # they are created with the side tables, and with the prefix
    table.info["qstore"] = naming, store  # for Alembic. Copies of the table have it too
    return table
