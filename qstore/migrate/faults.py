"""Describes what is wrong with a store, for `migrate.check`."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy import Connection

from qstore.backends.database.inspection import find_earlier_naming, inspect_store
from qstore.backends.database.schema import (
    count_differences,
    lost_revisions,
)
from qstore.errors import FormatError
from qstore.formats import later_tables, revisions_by_id
from qstore.naming import NATIVE, Naming


def faults_of(connection: Connection, naming: Naming, store: str) -> Iterator[str]:
    """Yield one sentence for each fault. This reads all messages."""
    try:
        state = inspect_store(connection, naming, store)
    except FormatError as error:
        yield str(error)
        return
    if not state.exists:
        if find_earlier_naming(connection, naming, store) == NATIVE:
            yield f"{store}: its tables have no prefix; migrate.upgrade without `naming` renames them"
        else:
            yield f"{store}: its tables do not exist; migrate.upgrade creates them"
    elif state.leftovers:
        old = ", ".join(sorted(state.leftovers))
        yield f"{store}: it still has {old} of an earlier release; migrate.upgrade replaces them"
    elif (lost := later_tables(lost_revisions(state))) or not state.is_complete:
        missing = ", ".join(sorted({*state.missing, *state.missing_extras, *(naming.name(store, it) for it in lost)}))
        yield f"{store}: the tables, indexes or triggers {missing} are missing; migrate.upgrade creates them"
    elif differences := count_differences(connection, naming, store):
        yield (
            f"{store}: the side tables differ from the messages in {differences}, so messages can be delivered late or"
            " not at all; migrate.repair rebuilds the side tables"
        )
    if state.revision not in (None, *revisions_by_id()):
        yield f"{store}: the version table contains the unknown revision {state.revision}"
