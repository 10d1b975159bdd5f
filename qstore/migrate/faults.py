"""Describes what is wrong with a store, for `migrate.check`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from sqlalchemy import Connection

from qstore.backends.database.inspection import find_earlier_naming, inspect_store
from qstore.backends.database.schema import (
    count_differences,
    lost_revisions,
)
from qstore.errors import FormatError
from qstore.formats import later_tables, revisions_by_id
from qstore.migrate.activity import with_activity
from qstore.naming import NATIVE, Naming


class Fault(NamedTuple):
    """What is wrong with a store, and what mends it. `store` is None if the text has the name of the database."""

    store: str | None
    what: str
    remedy: Literal["repair", "upgrade"] | None = None

    def __str__(self) -> str:
        return self.what if self.store is None else f"{self.store}: {self.what}"


def faults_of(connection: Connection, naming: Naming, store: str) -> Iterator[Fault]:
    """Yield the faults of a store. This reads all messages."""
    try:
        state = inspect_store(connection, naming, store)
    except FormatError as error:
        yield Fault(None, str(error))
        return
    if not state.exists:
        if find_earlier_naming(connection, naming, store) == NATIVE:
            yield Fault(store, "its tables have no prefix; migrate.upgrade without `naming` renames them", "repair")
        else:
            yield Fault(store, "its tables do not exist; migrate.upgrade creates them", "repair")
    elif state.leftovers:
        old = ", ".join(sorted(state.leftovers))
        yield Fault(store, f"it still has {old} of an earlier release; migrate.upgrade replaces them", "upgrade")
    elif (lost := later_tables(lost_revisions(state))) or not state.is_complete:
        missing = ", ".join(sorted({*state.missing, *state.missing_extras, *(naming.name(store, it) for it in lost)}))
        what = f"the tables, indexes or triggers {missing} are missing; migrate.upgrade creates them"
        yield Fault(store, what, "repair")
    elif differences := count_differences(connection, naming, store):
        what = (
            f"the side tables differ from the messages in {differences}, so messages can be delivered late or"
            " not at all; migrate.repair rebuilds the side tables"
        )
        yield Fault(store, what, "repair")
    if state.revision not in (None, *revisions_by_id()):
        yield Fault(store, f"the version table contains the unknown revision {state.revision}")


def faults_with_activity(connection: Connection, naming: Naming, store: str) -> list[Fault]:
    """Return the faults of a store, and of an activity store that belongs to it."""
    meant = with_activity(connection, naming, [store], by_default=False)
    return [fault for each in meant for fault in faults_of(connection, naming, each)]
