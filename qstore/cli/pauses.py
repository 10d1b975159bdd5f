"""The commands `qstore pause` and `qstore resume`."""

from collections.abc import Sequence
from typing import Annotated, Any

import typer

from qstore import View, open_view
from qstore.cli.output import Json, OneQueue, Place, Prefix, Schema, echo, naming_of, print_json, shell_commands
from qstore.cli.queue_options import QueueKind, Store, chosen_queues
from qstore.cli.repositories import ask_for_queue, meant_by_prefix, open_repository, queues_of_one_mount, writable
from qstore.common import shell
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput
from qstore.explore.durations import format_time
from qstore.explore.task_pauses import pause_task, resume_task

All = Annotated[bool, typer.Option("--all", help="All queues of PLACE.")]
Task = Annotated[str | None, typer.Option(help="Only the task with this name, in all queues.", metavar="NAME")]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command()(pause)
    app.command()(resume)


def pause(
    place: Place,
    reason: Annotated[
        str, typer.Option(help="Why the queue or task is paused. `stats` and `explain` show it.", metavar="TEXT")
    ] = "",
    task: Task = None,
    store: Store = None,
    queue: OneQueue = None,
    every: All = False,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Stop workers from taking the messages of a queue, or from starting the calls of one task.

    Workers obey within 2 s, and finish their running handlers. Senders go on. The pause survives restarts, and lasts
    until `qstore resume`. It needs the activity store.

    `qstore receive`, and loops of your own that call claim or receive, ignore a pause.
    """
    if task is not None:
        _refuse_queues(store, queue, every=every)
        _pause_task(place, task, reason, prefix, schema, json=json)
        return
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        for location in _queues_to_change(view, store, queue, prefix, schema, every=every):
            with open_repository(location.kind.repository, place, prefix, schema, queue=location.name) as repository:
                repository.pause(reason)
            for found in view.activity.pauses(queue=location.name):
                if json:
                    print_json({"store": location.store, "paused": True, **found})
                else:
                    echo_pause(found, place, prefix, schema)


def resume(
    place: Place,
    task: Task = None,
    store: Store = None,
    queue: OneQueue = None,
    every: All = False,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Let workers take messages from a paused queue again, or start the calls of a paused task.

    If the queue or task is not paused, nothing changes.
    """
    if task is not None:
        _refuse_queues(store, queue, every=every)
        _resume_task(place, task, prefix, schema, json=json)
        return
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        for location in _queues_to_change(view, store, queue, prefix, schema, every=every):
            with open_repository(location.kind.repository, place, prefix, schema, queue=location.name) as repository:
                was_paused = repository.resume()
            if json:
                print_json({"store": location.store, "queue": location.name, "paused": False, "resumed": was_paused})
            else:
                echo(f"{location.name}: {'resumed' if was_paused else 'was not paused'}")
        if not json:
            for found in view.activity.paused_tasks():
                echo_pause(found, place, prefix, schema)


def describe_pause(found: dict[str, Any]) -> str:
    """Return a sentence for a row of `view.activity.pauses` or `view.activity.paused_tasks`."""
    subject = f"task {found['task']}" if "task" in found else found["queue"]
    reason = f" ({found['reason']})" if found["reason"] else ""
    return f"{subject}: paused since {format_time(found['paused_at'].timestamp())}{reason}"


def echo_pause(found: dict[str, Any], place: str, prefix: str | None, schema: str | None) -> None:
    """Print the sentence of `describe_pause`, and the command that ends this pause."""
    option = f"--task {shell.quote(found['task'])}" if "task" in found else f"--queue {found['queue']}"
    echo(f"{describe_pause(found)}. To end this:")
    echo(shell_commands(f"resume PLACE {option}", place, prefix, schema))


def _pause_task(place: str, task: str, reason: str, prefix: str | None, schema: str | None, *, json: bool) -> None:
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        with writable(view, place, prefix, schema) as locations:
            pause_task(queues_of_one_mount(locations, "tasks"), task, reason)
        pauses = [found for found in view.activity.paused_tasks() if found["task"] == task]
    for found in pauses:
        if json:
            print_json({"paused": True, **found})
        else:
            echo_pause(found, place, prefix, schema)


def _resume_task(place: str, task: str, prefix: str | None, schema: str | None, *, json: bool) -> None:
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        with writable(view, place, prefix, schema) as locations:
            was_paused = resume_task(queues_of_one_mount(locations, "tasks"), task)
        still_paused = view.activity.paused_tasks()
    if json:
        print_json({"task": task, "paused": False, "resumed": was_paused})
        return
    echo(f"task {task}: {'resumed' if was_paused else 'was not paused'}")
    if not was_paused:
        for found in still_paused:
            echo_pause(found, place, prefix, schema)


def _refuse_queues(store: QueueKind | None, queue: str | None, *, every: bool) -> None:
    if store is not None or queue is not None or every:
        raise InvalidInput("--task", "a task is paused in all queues. Expected no --queue, --store or --all beside it")


def _queues_to_change(
    view: View, store: QueueKind | None, queue: str | None, prefix: str | None, schema: str | None, *, every: bool
) -> Sequence[StoreLocation]:
    if every and queue is not None:
        raise InvalidInput("--all", "expected --queue or --all, found both")
    queues = chosen_queues(view, store, queue)
    if not every and len(queues := meant_by_prefix(queues, naming_of(prefix, schema))) > 1:
        raise ask_for_queue(queues, ". For all of them, pass --all")
    return queues
