"""Converts the arguments of `mount` to stores and formats, and refuses names that are taken."""

from collections.abc import Collection, Iterable, Mapping

from sqlalchemy import MetaData

from qstore.common.validation import check_choice, check_list
from qstore.errors import InvalidInput, short_repr
from qstore.formats import ALL_FORMATS, formats_by_marker, table_names
from qstore.formats.naming import Naming, check_queue_name
from qstore.stores import ACTIVITY, LOCALKV, LOCALQUEUE, QUEUES, STORES, TRANSPORT


def wanted_stores(
    naming: Naming, stores: Iterable[str] | None, queues: Iterable[str] | None, ordered_queues: Iterable[str] | None
) -> list[tuple[Naming, str]]:
    """Return the naming and the store of everything that the arguments of `mount` ask for."""
    named: dict[str, tuple[Naming, str]] = {}
    for field, names, kind in (("queues", queues, LOCALQUEUE), ("ordered_queues", ordered_queues, TRANSPORT)):
        for name in () if names is None else check_list(field, names, "names"):
            if check_queue_name(field, name) in named:
                raise InvalidInput(field, f"expected a different name for each queue, found {name!r} twice")
            named[name] = naming.for_queue(name), kind.name
    if stores is None:
        stores = tuple(STORES) if queues is None and ordered_queues is None else (LOCALKV.name, ACTIVITY.name)
    chosen = (stores,) if isinstance(stores, str) else check_list("stores", stores, f"{', '.join(ALL_FORMATS)}")
    if not (chosen or named) or not all(isinstance(store, str) and store in ALL_FORMATS for store in chosen):
        raise InvalidInput("stores", f"expected some of {', '.join(ALL_FORMATS)}, found {short_repr(stores)}")
    return [*((naming, store) for store in ALL_FORMATS if store in chosen), *named.values()]


def wanted_formats(naming: Naming, formats: Iterable[str] | None, stores: Collection[str]) -> dict[str, str]:
    """Return the format marker that `formats` asks for, by store. `stores` are the mount's stores after this call."""
    known = formats_by_marker()
    wanted: dict[str, str] = {}
    for marker in () if formats is None else check_list("formats", formats, "formats, such as ['localkv.v2']"):
        store = known[check_choice("formats", marker, known)].store
        if store not in stores:
            raise InvalidInput(
                "formats",
                f"expected the format of a mounted store, found {marker!r}, but the {store} is not mounted. Add it to"
                " the argument `stores` of mount()",
            )
        if (other := wanted.setdefault(store, marker)) != marker:
            raise InvalidInput("formats", f"expected one format of the {store}, found {other!r} and {marker!r}")
        if (earlier := naming.mounted_format(store)) not in (None, marker):
            raise InvalidInput(
                "formats", f"expected {earlier!r}, with which the {store} is already mounted, found {marker!r}"
            )
    return wanted


def check_names(queues: Mapping[str, str], new: list[tuple[Naming, str]]) -> None:
    """Refuse a new queue whose name is taken. A queue without a name is called like its kind of store.

    `queues` has the kind of each queue that the mount has already, by the queue's name.
    """
    taken = dict(queues)
    for naming, store in new:
        name = naming.queue or store
        if store in QUEUES and name in taken:
            field = "stores" if naming.queue is None else "ordered_queues" if STORES[store].has_groups else "queues"
            raise InvalidInput(field, f"this mount already has a {taken[name]} called {name!r}. Use another name")
        if store in QUEUES:
            taken[name] = store


def check_prefixes(naming: Naming, new: list[tuple[Naming, str]], others: Iterable[Naming]) -> None:
    """Refuse a prefix that is taken. `others`: the namings of the other mounts, and of their queues."""
    ours = {
        str(new_naming.prefix).lower(): new_naming for new_naming in (naming, *(new_naming for new_naming, _ in new))
    }
    for other in others:
        if (same := ours.get(str(other.prefix).lower())) is None:
            continue
        if same.queue or other.queue:
            raise InvalidInput(
                "prefix",
                f"the queue {same.queue or other.queue!r} has the prefix {same.prefix!r}, which another mount uses"
                " too. Use another prefix, or another name",
            )
        reason = "in another schema" if other.prefix == same.prefix else f"as {other.prefix!r}, and SQLite ignores case"
        raise InvalidInput("prefix", f"{same.prefix!r} is already mounted {reason}. Use another prefix")


def check_tables(metadata: MetaData, new: list[tuple[Naming, str]]) -> None:
    """Refuse a table whose name the metadata has already."""
    taken = {table.fullname for table in metadata.tables.values()}
    for naming, store in new:
        for name in (naming.name(store, table) for table in table_names(store)):
            if (name if naming.schema is None else f"{naming.schema}.{name}") in taken:
                raise InvalidInput(
                    "prefix",
                    f"your metadata already has a table {name}. If a reflection has found this table of qstore, mount"
                    " the stores before you reflect the database. If it is your own table, use another prefix",
                )
