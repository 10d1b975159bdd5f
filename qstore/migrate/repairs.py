"""Repairs a store, for `migrate.repair`."""

from sqlalchemy import Connection
from sqlalchemy.exc import ProgrammingError

from qstore.backends.database.errors import display_name
from qstore.backends.database.inspection import inspect_store
from qstore.backends.database.schema import repair_store
from qstore.errors import FormatError
from qstore.formats import supported_markers
from qstore.formats.naming import Naming
from qstore.migrate.copied_rows import repair_copied_rows
from qstore.migrate.faults import Note, fault_of_columns


def repair_and_describe(connection: Connection, naming: Naming, store: str) -> list[Note]:
    """Repair a store. Return a note for each change, and one for the wrong columns, which stay as they are."""
    column_fault = fault_of_columns(connection, naming, inspect_store(connection, naming, store).format)
    try:
        sentences = repair_store(connection, naming, store)
        sentences += repair_copied_rows(connection, naming, store)
    except ProgrammingError as error:
        if column_fault is None:
            raise
        raise FormatError(
            f"the store cannot be repaired: {column_fault.what}",
            found=column_fault.problem,
            supported=supported_markers(store),
            target=display_name(connection.engine),
        ) from error
    notes = [Note(naming, store, sentence) for sentence in sentences]
    if column_fault:
        notes.append(column_fault._replace(what=f"not repaired: {column_fault.what}"))
    return notes
