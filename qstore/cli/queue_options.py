"""Chooses the queues of a view by the options --store and --queue."""

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Annotated

import typer

from qstore import View
from qstore.cli.repositories import ask_for_queue
from qstore.discovery import StoreLocation
from qstore.discovery.location import choose_queue
from qstore.errors import InvalidInput


class QueueKind(StrEnum):
    """The stores that have messages."""

    transport = auto()
    localqueue = auto()


Store = Annotated[QueueKind | None, typer.Option(help="The kind of queue, if PLACE has both kinds.")]


def chosen_queues(
    view: View, store: QueueKind | None, queue: str | None, *, required: bool = True
) -> Sequence[StoreLocation]:
    """Return the queues that match --store and --queue. With `required`, a place without queues is an error."""
    found = [location for location in view.places if location.kind.is_queue]
    if not found and (required or store):
        raise InvalidInput("PLACE", f"expected a transport or a localqueue, found only {', '.join(view.stores)}")
    if queue is not None:
        found = [choose_queue(found, queue, "--queue")]
        if store not in (None, found[0].store):
            raise InvalidInput("--queue", f"expected a {store}, found the {found[0].store} {queue!r}")
    if store is None:
        return found
    # `view.place` raises FormatError.
    return [location for location in found if location.store == store] or [view.place(store.value)]


def only_queue(queues: Sequence[StoreLocation]) -> StoreLocation:
    """Return the only one of `queues`. If there are several, raise an error that asks for --queue or --store."""
    if len(queues) == 1:
        return queues[0]
    if queues[0].needs_name:
        raise ask_for_queue(queues)
    raise InvalidInput("--store", "expected transport or localqueue, because there are both. --queue also takes these")
