"""Tell from the names of tables and files which queues exist, and give each store of a place a unique name."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from qstore.backends.database.inspection import mounted_prefixes
from qstore.naming import SERVER, Naming
from qstore.stores import QUEUES, STORES

_NAME = "[a-z][a-z0-9_]{0,19}"

_FILE = re.compile(rf"(?:(?P<queue>{_NAME})\.(?={'|'.join(QUEUES)}))?(?P<store>{'|'.join(STORES)})\.sqlite")


def store_of_file(path: str) -> tuple[str, str | None] | None:
    """Return the store and the name of the queue after which a file is named, or None for another file name."""
    match = _FILE.fullmatch(os.path.basename(path))
    return (match["store"], match["queue"]) if match else None


def mounts_of(tables: Collection[str], given: Naming | None = None) -> dict[Naming, list[str]]:
    """Return the mounts in a database by the names of its tables, each with the names of its queues.

    A prefix that has only queues, and continues the prefix of a mount with a name, is a named queue of the longest
    such mount. The default prefix always counts as a mount. With `given`, only this mount is returned.
    """
    known = [SERVER.prefix or "", *([given.prefix or ""] if given else [])]
    others = set(mounted_prefixes(name for name in tables if not _is_of_a_queue(name)))
    mounts: dict[str, list[str]] = {}
    for prefix in sorted(mounted_prefixes(tables), key=len):
        parents = [each for each in (*known, *mounts) if re.fullmatch(f"{each}{_NAME}_", prefix)]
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
    """Return the table names of a named queue of a mount, or for None those of the mount."""
    return mount if queue is None or mount.native else replace(mount, prefix=f"{mount.prefix}{queue}_")


def unique_names(stores: Sequence[tuple[Naming, str | None, str]]) -> list[str]:
    """Return a name for each (mount, name of the queue, store): that of its repository, unless two have the same.

    Then the prefix comes first, except the default one (`shop_mails`), or else the store comes last
    (`mails_transport`).
    """
    choices = [_choices(*each) for each in stores]
    names = [each[0] for each in choices]
    for longer in list(zip(*choices, strict=True))[1:]:
        counts = Counter(names)
        names = [name if counts[name] == 1 else other for name, other in zip(names, longer, strict=True)]
    return names


def _choices(mount: Naming, queue: str | None, store: str) -> tuple[str, ...]:
    prefix = "" if mount.prefix in (None, SERVER.prefix) else mount.prefix
    with_store = store if queue is None else f"{queue}_{store}"
    return queue or store, f"{prefix}{queue or store}", f"{prefix}{with_store}", f"{mount.prefix or ''}.{with_store}"
