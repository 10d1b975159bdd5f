"""Tell from the names of tables and files which queues exist, and give each store of a place a unique name."""

import os
import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from qstore.backends.database.inspection import mounted_prefixes
from qstore.formats.naming import NATIVE, QUEUE_NAME, SERVER, Naming
from qstore.stores import QUEUES, STORES

_NAME = QUEUE_NAME.pattern

_CHOICES_PER_STORE = 4
"""How many names `_choices` returns."""

_FILE = re.compile(rf"(?:(?P<queue>{_NAME})\.(?={'|'.join(QUEUES)}))?(?P<store>{'|'.join(STORES)})\.sqlite")


@dataclass(frozen=True, slots=True)
class ListedStore:
    """A store that was found by the names of its tables or its file. The fields are those of `StoreLocation`."""

    mount: Naming
    queue: str | None
    store: str
    name: str = ""

    @property
    def naming(self) -> Naming:
        """The naming of the store's tables."""
        return naming_of_queue(self.mount, self.queue)


def stores_in_files(paths: Iterable[str]) -> list[ListedStore]:
    """Return the stores after which these files are named."""
    found = filter(None, map(store_of_file, paths))
    return _with_names([ListedStore(NATIVE, queue, store) for store, queue in found])


def stores_in_tables(tables: Collection[str], given: Naming | None) -> list[ListedStore]:
    """Return the mounted stores to which these tables belong: those of all mounts, or of the given one."""
    possible = [
        ListedStore(mount, queue, store)
        for mount, queues in mounts_of(tables, given).items()
        for queue in (None, *queues)
        for store in (QUEUES if queue else STORES)
    ]
    lowered = {table.lower() for table in tables}

    def exists(listed: ListedStore) -> bool:
        own = set(STORES[listed.store].format.tables) - {"meta"}
        return any(listed.naming.name(listed.store, table).lower() in lowered for table in own)

    return _with_names(list(filter(exists, possible)))


def _with_names(stores: Sequence[ListedStore]) -> list[ListedStore]:
    names = unique_names([(listed_store.mount, listed_store.queue, listed_store.store) for listed_store in stores])
    return [replace(listed_store, name=name) for listed_store, name in zip(stores, names, strict=True)]


def store_of_file(path: str) -> tuple[str, str | None] | None:
    """Return the store and the name of the queue after which a file is named, or None for another file name."""
    match = _FILE.fullmatch(os.path.basename(path))
    return (match["store"], match["queue"]) if match else None


def mounts_of(tables: Collection[str], given: Naming | None = None) -> dict[Naming, list[str]]:
    """Return the mounts in a database by the names of its tables, each with the names of its queues.

    A prefix such as `shop_mails_` is the named queue `mails` of the mount `shop_`, if it has only the tables of queues.
    If several mounts fit, the one with the longest prefix wins. The default prefix always counts as a mount. With
    `given`, only this mount is returned.
    """
    known = [SERVER.prefix or "", *([given.prefix or ""] if given else [])]
    others = set(mounted_prefixes(name for name in tables if not _is_of_a_queue(name)))
    mounts: dict[str, list[str]] = {}
    for prefix in sorted(mounted_prefixes(tables), key=len):
        parents = [candidate for candidate in (*known, *mounts) if re.fullmatch(f"{candidate}{_NAME}_", prefix)]
        if parents and prefix not in others and prefix not in known:
            parent = max(parents, key=len)
            mounts.setdefault(parent, []).append(prefix[len(parent) : -1])
        else:
            mounts.setdefault(prefix, [])
    if given is not None:
        return {given: sorted(mounts.get(given.prefix or "", ()))}
    ordered = sorted(mounts, key=lambda prefix: (prefix != SERVER.prefix, prefix))
    return {Naming(prefix): sorted(mounts[prefix]) for prefix in ordered}


def _is_of_a_queue(table: str) -> bool:
    return table.endswith(tuple(f"{name}_{queue.format.tables[-1]}" for name, queue in QUEUES.items()))


def naming_of_queue(mount: Naming, queue: str | None) -> Naming:
    """Return the naming of a mount's named queue, or the naming of the mount itself if `queue` is None."""
    return mount if queue is None else mount.for_queue(queue)


def unique_names(stores: Sequence[tuple[Naming, str | None, str]]) -> list[str]:
    """Return a unique name for each (mount, name of the queue, kind of store).

    The name is that of the queue, or else of the kind. If two stores would have the same name, the prefix comes first,
    unless it is the default (`shop_mails`). If that is not enough, the kind comes last (`mails_transport`).
    """
    choices_by_store = [_choices(*store) for store in stores]
    names = [choices[0] for choices in choices_by_store]
    for rank in range(1, _CHOICES_PER_STORE):
        longer_names = [choices[rank] for choices in choices_by_store]
        counts = Counter(names)
        names = [name if counts[name] == 1 else longer for name, longer in zip(names, longer_names, strict=True)]
    return names


def _choices(mount: Naming, queue: str | None, store: str) -> tuple[str, str, str, str]:
    """Return the names that a store can have, in order of preference."""
    prefix = "" if mount.prefix in (None, SERVER.prefix) else mount.prefix
    with_store = store if queue is None else f"{queue}_{store}"
    return queue or store, f"{prefix}{queue or store}", f"{prefix}{with_store}", f"{mount.prefix or ''}.{with_store}"
