"""When a migration also concerns the activity store, although it does not name it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from sqlalchemy import Connection, inspect

from qstore.backends.database.inspection import has_native_queue, inspect_activity, mounted_prefixes
from qstore.errors import InvalidInput
from qstore.formats import ACTIVITY, ALL_FORMATS
from qstore.formats.activity import LATER_TABLES_WITH_QUEUES
from qstore.naming import QUEUE_NAME, Naming

TABLES_WITH_QUEUES = ("attempts", "pauses", "totals", *(each.name for each in LATER_TABLES_WITH_QUEUES))


def with_activity(
    connection: Connection, naming: Naming, stores: Sequence[str], *, by_default: bool, create: bool = False
) -> Sequence[str]:
    """Return the stores, and the activity store if it exists and belongs to them.

    It belongs to the queue of a native file, and to a call that means all stores of a database. `by_default`: the call
    names no stores. `create`: in a native file, it need not exist.
    """
    if in_file := _is_native_file(connection, naming):
        belongs = any(ALL_FORMATS[store].is_queue for store in stores)
    else:
        belongs = by_default and naming.queue is None and not (naming.mounted_stores() or naming.mounted_queues())
    if not belongs or ACTIVITY.store in stores or (state := inspect_activity(connection, naming)) is None:
        return stores
    return (*stores, ACTIVITY.store) if state.exists or state.revision or (create and in_file) else stores


def is_behind(connection: Connection, mount: Naming) -> bool:
    """Whether the activity store lacks a revision. Not if it is missing, or an application's revisions have made it."""
    state = inspect_activity(connection, mount)
    return state is not None and state.revision is not None and bool(state.lacking)


def refuse_misplaced(connection: Connection, naming: Naming, stores: Sequence[str]) -> None:
    """InvalidInput if the activity store is to be created where no queue would use it."""
    if ACTIVITY.store not in stores:
        return
    if not _is_native_file(connection, naming):
        if naming.queue is not None:
            raise InvalidInput(
                "naming",
                f"expected the naming of a mount, found that of the queue {naming.queue!r}. All queues of a mount share"
                " one activity store",
            )
    elif not any(ALL_FORMATS[store].is_queue for store in stores) and not has_native_queue(connection):
        raise InvalidInput(
            "stores", "expected a file with a queue for the activity store, found none in it. Create the queue first"
        )


def mount_and_name(connection: Connection, naming: Naming, store: str) -> tuple[Naming, str] | None:
    """Return the naming of a mounted queue's activity store, and the queue's name there. None if it has no such store.

    A revision passes only the prefix of a named queue. Then the names of the tables tell its mount.
    """
    if naming.prefix is None:
        return None
    possible = [(naming, store)]
    if naming.parent is not None and naming.queue is not None:
        possible = [(naming.parent, naming.queue)]
    else:
        prefixes = mounted_prefixes(inspect(connection).get_table_names(schema=naming.schema))
        for prefix in sorted(prefixes, key=len, reverse=True):
            if match := re.fullmatch(f"{prefix}({QUEUE_NAME.pattern})_", naming.prefix):
                possible.append((replace(naming, prefix=prefix), match[1]))
    for mount, name in possible:
        if (state := inspect_activity(connection, mount)) is not None and not state.missing:
            return mount, name
    return None


def _is_native_file(connection: Connection, naming: Naming) -> bool:
    return naming.native and connection.dialect.name == "sqlite"
