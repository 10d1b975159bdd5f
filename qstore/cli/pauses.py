"""The commands `qstore pause` and `qstore resume`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import typer

from qstore import View, open_view
from qstore.cli.operators import QueueKind, Store, chosen_queues
from qstore.cli.output import Json, OneQueue, Place, Prefix, Schema, echo, naming_of, print_json, shell_commands
from qstore.cli.repositories import ask_for_queue, meant_by_prefix, open_repository
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput
from qstore.explore.durations import format_time

All = Annotated[bool, typer.Option("--all", help="All queues of PLACE.")]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command()(pause)
    app.command()(resume)


def pause(
    place: Place,
    reason: Annotated[
        str, typer.Option(help="Why the queue is paused. `stats` and `explain` show it.", metavar="TEXT")
    ] = "",
    store: Store = None,
    queue: OneQueue = None,
    every: All = False,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Stop workers from taking the messages of a queue.

    Workers obey within 2 s, and finish their running handlers. Senders go on. The pause survives restarts, and lasts
    until `qstore resume`. It needs the activity store.

    `qstore receive`, and loops of your own that call claim or receive, ignore a pause.
    """
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        for each in _queues_to_change(view, store, queue, prefix, schema, every=every):
            with open_repository(each.kind.repository, place, prefix, schema, queue=each.name) as repository:
                repository.pause(reason)
            for found in view.activity.pauses(queue=each.name):
                if json:
                    print_json({"store": each.store, "paused": True, **found})
                else:
                    echo_pause(found, place, prefix, schema)


def resume(
    place: Place,
    store: Store = None,
    queue: OneQueue = None,
    every: All = False,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Let workers take messages from a paused queue again.

    If the queue is not paused, nothing changes.
    """
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        for each in _queues_to_change(view, store, queue, prefix, schema, every=every):
            with open_repository(each.kind.repository, place, prefix, schema, queue=each.name) as repository:
                was_paused = repository.resume()
            if json:
                print_json({"store": each.store, "queue": each.name, "paused": False, "resumed": was_paused})
            else:
                echo(f"{each.name}: {'resumed' if was_paused else 'was not paused'}")


def describe_pause(found: dict[str, Any]) -> str:
    """Return a sentence for a row of `view.activity.pauses`."""
    reason = f" ({found['reason']})" if found["reason"] else ""
    return f"{found['queue']}: paused since {format_time(found['paused_at'].timestamp())}{reason}"


def echo_pause(found: dict[str, Any], place: str, prefix: str | None, schema: str | None) -> None:
    """Print a row of `view.activity.pauses`, and the command that ends this pause."""
    echo(f"{describe_pause(found)}. To end this:")
    echo(shell_commands(f"resume PLACE --queue {found['queue']}", place, prefix, schema))


def _queues_to_change(
    view: View, store: QueueKind | None, queue: str | None, prefix: str | None, schema: str | None, *, every: bool
) -> Sequence[StoreLocation]:
    if every and queue is not None:
        raise InvalidInput("--all", "expected --queue or --all, found both")
    queues = chosen_queues(view, store, queue)
    if not every and len(queues := meant_by_prefix(queues, naming_of(prefix, schema))) > 1:
        raise ask_for_queue(queues, ". For all of them, pass --all")
    return queues
