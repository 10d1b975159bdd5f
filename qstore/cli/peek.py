"""The command `qstore peek`."""

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated

import typer

from qstore.cli.output import MOST_ROWS, Json, Place, Prefix, Queue, Schema, console, print_json, rows_table
from qstore.cli.reading import viewing
from qstore.discovery import StoreLocation
from qstore.stores import LOCALKV, QUEUES


class RowKind(StrEnum):
    """The kinds of rows that `peek` can show."""

    messages = "messages"
    groups = "groups"
    queue = "queue"
    keys = "keys"
    dead_messages = "dead_messages"
    dead_queue = "dead_queue"


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(peek)


def peek(
    place: Place,
    what: Annotated[
        RowKind | None,
        typer.Argument(
            help="The kind of rows. By default, the first kind that exists, or the messages of all named queues.",
            metavar="KIND",
        ),
    ] = None,
    most: Annotated[
        int, typer.Option("-n", help="The maximum number of rows of each queue.", min=1, max=MOST_ROWS)
    ] = 10,
    prefix_of_keys: Annotated[str, typer.Option("--starting-with", help="Show only keys with this prefix.")] = "",
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Show the first messages, groups or keys of a store.

    The command does not claim, receive or delete them. The kinds of rows are:

    \b
      messages       the messages of a transport
      groups         its groups, with the time of their last claim
      dead_messages  its dead letters
      queue          the messages of a localqueue
      dead_queue     its dead letters
      keys           the keys of a localkv
    """  # noqa: D301  click does not wrap the paragraph after \b
    with viewing(place, queue, prefix, schema) as view:
        kinds = [what.value] if what else _default_kinds(view.places)
        found = [view.peek(kind, most, prefix=prefix_of_keys) for kind in kinds]
    for rows in filter(None, found):
        if json:
            for row in rows:
                print_json(row)
        else:
            console().print(rows_table(rows))
    if not (json or any(found)):
        typer.echo("no rows")


def _default_kinds(locations: Sequence[StoreLocation]) -> list[str]:
    """Return the kinds of rows that `peek` shows by default."""
    stores = [
        store_kind
        for store_kind in (*QUEUES.values(), LOCALKV)
        if any(location.kind is store_kind for location in locations)
    ]
    shown = (
        [store_kind for store_kind in stores if store_kind.is_queue]
        if any(location.label for location in locations)
        else stores[:1]
    )
    return [store_kind.rows_kind for store_kind in shown]
