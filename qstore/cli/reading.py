"""Opens a view for the commands that read, and reports the stores that cannot be read."""

from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy.exc import DBAPIError

from qstore import View, open_view
from qstore.backends.database.errors import in_one_line
from qstore.cli.output import naming_of, shell_commands
from qstore.errors import QstoreError
from qstore.explore.summary import Summary


@contextmanager
def viewing(place: str, queue: str | None, prefix: str | None, schema: str | None) -> Iterator[View]:
    """Open a view. If a statement fails, for example because a table is missing, the error names `doctor`."""
    try:
        with open_view(place, naming=naming_of(prefix, schema), queue=queue) as view:
            yield view
    except DBAPIError as error:
        command = shell_commands("doctor PLACE", place, prefix, schema)
        raise QstoreError(f"{in_one_line(error)}. To find the cause, run: {command}") from error


def raise_errors(found: list[Summary], place: str, prefix: str | None, schema: str | None) -> None:
    """Raise an error if some of the stores cannot be read. Call this after the output for the other stores."""
    if errors := [summary.error for summary in found if summary.error]:
        command = shell_commands("doctor PLACE", place, prefix, schema)
        raise QstoreError(f"{'; '.join(errors)}. To check all stores, run: {command}")
