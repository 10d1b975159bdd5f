"""Describes what is wrong with a store, for `migrate.check`."""

from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

from sqlalchemy import Connection

from qstore.backends.database.inspection import MARKER, find_earlier_naming, inspect_store
from qstore.backends.database.schema import (
    count_differences,
    lost_revisions,
)
from qstore.errors import FormatError
from qstore.formats import Format, later_tables, revisions_by_id
from qstore.formats.naming import NATIVE, Naming
from qstore.migrate.id_sequences import IdSequence, sequence_behind
from qstore.migrate.key_collations import keys_ignoring_case
from qstore.migrate.wrong_columns import ADVICE, wrong_columns

_WRONG_COLUMNS = "wrong columns"


class Note(NamedTuple):
    """A problem of a store with its remedy, or a repair that was made.

    `store` is None if the text `what` already says which database it is about.
    """

    naming: Naming
    store: str | None
    what: str
    remedy: Literal["repair", "upgrade"] | None = None
    problem: str = "not whole"
    """The name under which `doctor` lists the problem."""

    @property
    def is_beyond_repair(self) -> bool:
        """Whether this is about wrong columns, which `repair` reports but leaves as they are."""
        return self.problem == _WRONG_COLUMNS

    def __str__(self) -> str:
        sentence = self.what if self.store is None else f"{self.store}: {self.what}"
        return sentence if self.naming.queue is None else f"queue {self.naming.queue}, {sentence}"

    def with_name(self, names: Mapping[str, str]) -> str:
        """Return the sentence with the store's name in front. `names` has the name of each kind of store."""
        return f"{names[self.store]}: {self.what}" if self.store is not None and self.store in names else str(self)


def faults_of(connection: Connection, naming: Naming, store: str) -> Iterator[Note]:
    """Yield the faults of a store. This reads all messages."""
    try:
        state = inspect_store(connection, naming, store)
    except FormatError as error:
        yield Note(naming, None, str(error))
        return
    column_fault = fault_of_columns(connection, naming, state.format) if state.exists else None
    if column_fault:
        yield column_fault
    yield from faults_of_keys(connection, naming, store)
    can_read_rows = state.is_complete and not column_fault  # a query can fail on a wrong type
    if not state.exists:
        if find_earlier_naming(connection, naming, store) == NATIVE:
            yield Note(
                naming, store, "its tables have no prefix; migrate.upgrade without `naming` renames them", "repair"
            )
        else:
            yield Note(naming, store, "its tables do not exist; migrate.upgrade creates them", "repair")
    elif state.leftovers:
        old = ", ".join(sorted(state.leftovers))
        yield Note(naming, store, f"it still has {old} of an earlier release; migrate.upgrade replaces them", "upgrade")
    elif state.missing == {MARKER} and not state.missing_extras and not lost_revisions(state):
        what = "its format marker is missing, as after its tables were emptied; migrate.upgrade writes it"
        yield Note(naming, store, what, "repair")
    elif (lost := later_tables(lost_revisions(state))) or not state.is_complete:
        missing = ", ".join(
            sorted({*state.missing, *state.missing_extras, *(naming.name(store, table) for table in lost)})
        )
        what = f"the tables, indexes or triggers {missing} are missing; migrate.upgrade creates them"
        yield Note(naming, store, what, "repair")
    elif can_read_rows and (differences := count_differences(connection, naming, store)):
        what = (
            f"the side tables differ from the messages in {differences}, so messages can be delivered late or"
            " not at all; migrate.repair rebuilds the side tables"
        )
        yield Note(naming, store, what, "repair")
    if can_read_rows and (sequence := sequence_behind(connection, naming, store)):
        yield Note(naming, store, _describe_used_ids(sequence), "repair", problem="used ids")
    if state.revision not in (None, *revisions_by_id()):
        yield Note(naming, store, f"the version table contains the unknown revision {state.revision}")


def fault_of_columns(connection: Connection, naming: Naming, format: Format) -> Note | None:
    """Return one note for all columns of a store that have a wrong type or collation, or lack their sequence."""
    columns = wrong_columns(connection, naming, format)
    if not columns:
        return None
    what = f"operations can fail or give wrong results, because {', '.join(columns)}; {ADVICE}"
    return Note(naming, format.store, what, problem=_WRONG_COLUMNS)


def faults_of_keys(connection: Connection, naming: Naming, store: str) -> list[Note]:
    """Return a note for each column of keys that ignores case on MySQL. `repair` does not look at these."""
    return [Note(naming, store, what, problem=_WRONG_COLUMNS) for what in keys_ignoring_case(connection, naming, store)]


def _describe_used_ids(sequence: IdSequence) -> str:
    effect = "new messages are refused, or get the state of ended calls"
    if sequence.table == "attempts":
        effect = "new attempts are not recorded"
    return (
        f"the database generates ids again that are in use, up to {sequence.highest:,}, so {effect}: a copy of the"
        " rows, a restore or replication has not copied the sequence; migrate.repair moves it"
    )
