"""`mount`, which adds the tables of the stores to the metadata of an application."""

import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, cast

from pydantic import BaseModel
from sqlalchemy import MetaData

from qstore.backends import commit_writes, savepoints
from qstore.backends.database.transaction import max_payload_of
from qstore.common.validation import check_int
from qstore.errors import BackendUnsupported, InvalidInput, InvalidType
from qstore.formats.naming import Naming
from qstore.mounting.arguments import check_names, check_prefixes, check_tables, wanted_formats, wanted_stores
from qstore.mounting.classes import use_format
from qstore.mounting.mounted import MountedStores
from qstore.stores import ALL_STORES, LOCALQUEUE
lazy from qstore import autogenerate
lazy from qstore.indexes.create_all import create_indexes_with


def mount(
    base: type[Any] | MetaData,
    *,
    prefix: str = "qstore_",
    schema: str | None = None,
    stores: Iterable[str] | None = None,
    queues: Iterable[str] | None = None,
    ordered_queues: Iterable[str] | None = None,
    max_payload: int | None = None,
    formats: Iterable[str] | None = None,
) -> MountedStores:
    """Add the tables of the stores, with a prefix, to the metadata of your application.

    Your next `alembic revision --autogenerate` creates the tables, and so does `create_all`. Or call
    `qstore.migrate.upgrade(engine, naming=stores.naming)`. The mapped classes cannot conflict with your classes of the
    same name.

    A second call with the same prefix returns the same object, and adds any further stores and queues to it. A call
    with another prefix adds separate stores.

    Args:
        base: Your declarative base, such as `db.Model` or `SQLModel`, or a `MetaData`. If your sessions have several
            engines (`binds=`), the stores are in the database of this base. For `SQLModel` or a `MetaData`, or if
            `binds=` names single classes, add the class of each store to `binds=`: `TransportMessage`, `QueueMessage`
            or `KvEntry`.
        prefix: The beginning of all table names: up to 30 ASCII letters, digits and underscores, and no digit first.
        schema: The schema on PostgreSQL, or the database on MySQL. By default, that of the metadata. A
            `schema_translate_map` also applies to the stores, so each tenant has queues of its own. For shared queues,
            name a schema that the map does not change.
        stores: One or several of `"transport"`, `"localkv"`, `"localqueue"` and `"activity"`. By default, the first
            three. With `queues` or `ordered_queues`, the default is the localkv and the activity store.
        queues: The names of localqueues, each with tables of its own. A name has up to 20 lower-case ASCII letters,
            digits and underscores, and begins with a letter. The prefix and a name together can have 29 characters.
        ordered_queues: The names of transports, with the same rules as `queues`.
        max_payload: How many bytes a payload can have in the localqueues of this call. By default, 64 KiB, or
            2 MiB in a queue of `Tasks`.
        formats: `["localkv.v2"]` creates the localkv in this format, and gives `KvEntry` the column `version`. For an
            existing localkv, autogenerate proposes the conversion. `create_all` never converts it, and until it is
            converted, a query for `version` or for whole entries fails. Repositories always use the format that the
            database has.

    Returns:
        The mounted stores, with their repositories and mapped classes.

    Raises:
        InvalidInput: A name is invalid, or a queue, prefix or table of this name exists already. Or `max_payload` or
            `formats` contradicts an earlier call.

    Example:
        ```python
        from sqlalchemy import create_engine
        from sqlalchemy.orm import DeclarativeBase

        class Base(DeclarativeBase):
            pass

        stores = qstore.mount(Base, queues=["mails"], ordered_queues=["orders"])
        engine = create_engine("sqlite:///mounted.sqlite")
        Base.metadata.create_all(engine)
        stores.localqueue(engine, name="mails").send("Welcome")
        engine.dispose()
        ```
    """
    mounted = add_tables(
        base,
        prefix=prefix,
        schema=schema,
        stores=stores,
        queues=queues,
        ordered_queues=ordered_queues,
        max_payload=max_payload,
        formats=formats,
    )
    savepoints.add_mounted_tables(
        context.naming.name(store, ALL_STORES[store].format.tables[-1])
        for (store, _), context in mounted._contexts.items()
    )
    create_indexes_with(base if isinstance(base, MetaData) else base.metadata)
    # The first topic can come during a request, and SQLAlchemy forbids adding a listener while its event runs.
    with suppress(BackendUnsupported):  # topics and tasks raise this again
        commit_writes.add_listeners()
    return mounted


def add_tables(
    base: type[Any] | MetaData,
    *,
    prefix: str,
    schema: str | None,
    stores: Iterable[str] | None,
    queues: Iterable[str] | None = None,
    ordered_queues: Iterable[str] | None = None,
    max_payload: int | None = None,
    formats: Iterable[str] | None = None,
) -> MountedStores:
    """As `mount`, but without the listeners for sessions, so that a view can call it during a request."""
    declarative = isinstance(base, type) and not hasattr(base, "__table__")
    metadata = base if isinstance(base, MetaData) else getattr(base, "metadata", None) if declarative else None
    if not isinstance(metadata, MetaData):
        raise InvalidType.of("base", base, "a declarative Base or a MetaData")
    if not isinstance(prefix, str):
        raise InvalidType.of("prefix", prefix, "str")
    naming = Naming(prefix, metadata.schema if schema is None else schema, metadata)
    wanted = wanted_stores(naming, stores, queues, ordered_queues)
    mounts: dict[Naming, MountedStores] = metadata.info.setdefault("qstore_mounts", {})
    mounted = mounts.get(naming, MountedStores(naming))
    new = [
        (store_naming, store) for store_naming, store in wanted if (store, store_naming.queue) not in mounted._contexts
    ]
    check_names({name: queue.store for name, queue in mounted._queues.items()}, new)
    check_prefixes(
        naming, new, (taken for other in mounts.values() if other is not mounted for taken in other._namings())
    )
    check_tables(metadata, new)
    markers = wanted_formats(
        naming, formats, {*mounted.stores, *(store for store_naming, store in new if store_naming == naming)}
    )
    if max_payload is not None:
        _set_max_payload(
            mounted, metadata, [store_naming for store_naming, store in wanted if store == LOCALQUEUE.name], max_payload
        )
    mounts[naming] = mounted
    # The classes of SQLModel are also pydantic models, which cannot be mapped like this.
    parent = base if isinstance(base, type) and not issubclass(base, BaseModel) else None
    for store_naming, store in new:
        mounted._add(store_naming, store, metadata, parent)
    for store, marker in markers.items():
        kind = ALL_STORES[store]
        use_format(kind, marker, [getattr(mounted, native.__name__) for native in kind.mapped])
    if "alembic" in sys.modules:  # perhaps an Alembic command has imported the application's models
        autogenerate.register()
    return mounted


def set_default_payload(mounted: MountedStores, queues: Iterable[str], limit: int) -> None:
    """Give named localqueues a payload limit. The `max_payload` of an earlier or a later `mount` overrides it."""
    metadata = cast("MetaData", mounted.naming.metadata)
    defaults = metadata.info.setdefault("qstore_default_payloads", {})
    for name in queues:
        context = mounted._contexts[LOCALQUEUE.name, name]
        defaults[context.naming.prefix] = limit
        context.max_payload = max_payload_of(context.naming)


def _set_max_payload(mounted: MountedStores, metadata: MetaData, namings: list[Naming], max_payload: int) -> None:
    """Record the payload limit of localqueues in the metadata, where each repository with their naming finds it."""
    limit = check_int("max_payload", max_payload, at_least=1)
    limits = metadata.info.setdefault("qstore_max_payloads", {})
    for naming in namings:
        if (earlier := limits.get(naming.prefix, limit)) != limit:
            raise InvalidInput(
                "max_payload",
                f"expected {earlier:,}, with which {naming.queue or LOCALQUEUE.name!r} is already mounted,"
                f" found {limit:,}",
            )
    for naming in namings:
        limits[naming.prefix] = limit
        if context := mounted._contexts.get((LOCALQUEUE.name, naming.queue)):
            context.max_payload = limit
