"""The command `qstore explain`."""

from collections.abc import Iterator
from typing import Annotated, Any

import typer

from qstore import View
from qstore.calls.records import parse_ref
from qstore.cli.output import Json, Place, Prefix, Queue, Schema, echo_lines, print_json, shell_commands
from qstore.cli.reading import raise_errors, viewing
from qstore.errors import InvalidInput, short_repr
from qstore.explore.explain.explanation import count_dead_letters
from qstore.explore.rows.calls import is_dead_call
from qstore.explore.rows.reading import Reader
from qstore.explore.summary import Summary
from qstore.stores import LOCALQUEUE, QUEUES, TRANSPORT


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(explain)


def explain(
    place: Place,
    group: Annotated[str | None, typer.Argument(help="A group, or the ref of a call.", metavar="GROUP")] = None,
    ref: Annotated[str | None, typer.Option(help="A call, such as default:41.")] = None,
    seq: Annotated[int | None, typer.Option(help="A message of the transport, by its seq.")] = None,
    id: Annotated[int | None, typer.Option(help="A message, by its id. For an ordered queue, add --queue.")] = None,
    key: Annotated[str | None, typer.Option(help="A key.")] = None,
    min_priority: Annotated[int, typer.Option(help="The min_priority that your workers pass to claim.")] = 0,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Explain why no worker gets a message, and what would help.

    For a call, the command also shows its deadline, or that it has succeeded, was cancelled or has expired. For a
    parked call, it says what the call waits for now, and names a dead call at the end of the chain. It never writes.

    Without a message, group or key, it explains the group that has been blocked longest, or the first message, of each
    queue, and counts the dead letters.

    Exit code 1 if the message, group or key does not exist.
    """
    with viewing(place, queue, prefix, schema) as view:
        asked = {"group_id": group, "ref": ref, "seq": seq, "id": id, "key": key}
        is_asked = any(value is not None for value in asked.values())
        _refuse_without_transport(view, group, seq)
        summaries = [] if is_asked else view.summary()
        questions = _where_to_ask(view, asked) if is_asked else list(_first_of_each_queue(view, summaries))
        states = []
        for subject, question in questions:
            found = view.explain(**question, min_priority=min_priority)
            states.append(found.state)
            sentence = f"{subject}{found.sentence}"
            command = shell_commands(found.command, place, prefix, schema)
            if json:
                print_json({"state": found.state, "sentence": sentence, "command": command, **found.data})
            else:
                echo_lines(sentence, command)
        if not is_asked:
            has_dead_letters = _explain_dead_letters(view, summaries, place, prefix, schema, json=json)
            if not (questions or has_dead_letters or json):
                typer.echo("no messages")
            raise_errors(summaries, place, prefix, schema)
    raise typer.Exit(1 if "absent" in states else 0)


def _refuse_without_transport(view: View, group: str | None, seq: int | None) -> None:
    """Raise InvalidInput for a group or a seq if the only queues are localqueues. The view would advise Python code."""
    stores = {location.store for location in view.places}
    if TRANSPORT.name in stores or LOCALQUEUE.name not in stores:
        return
    if seq is not None:
        raise InvalidInput("seq", f"expected a transport, found a localqueue. For its message, pass --id {seq}")
    if group is None or ((ref := parse_ref(group)) and ref[0] in view.queues):
        return
    id = group if group.isdecimal() else "ID"
    raise InvalidInput(
        "GROUP",
        f"expected the ref of a call, such as {view.queues[0]}:41, found {short_repr(group)}. A localqueue has no"
        f" groups. For a message, pass --id {id}",
    )


def _where_to_ask(view: View, asked: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    """Return a label and the arguments of `View.explain` for each queue that has the requested message or group."""
    if asked["ref"] is not None:
        return [("", asked)]
    store = TRANSPORT.name if asked["id"] is None else LOCALQUEUE.name
    names = [
        location.name for location in view.places if location.store == store and location.label and asked["key"] is None
    ]
    found = {name: view.explain(**asked, queue=name) for name in names}
    having = [name for name, explanation in found.items() if explanation.state != "absent"]
    having = having or [name for name, explanation in found.items() if "call_state" in explanation.data]
    return [(f"{name}: ", {**asked, "queue": name}) for name in having] or [("", asked)]


def _first_of_each_queue(view: View, summaries: list[Summary]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name of each queue, and the arguments with which `View.explain` explains its first message."""
    for summary in summaries:
        if (queue := QUEUES.get(summary.store)) and summary.error is None:
            kind, key = ("groups", "group_id") if queue.has_groups else (queue.rows_kind, queue.key)
            if (rows := view.peek(kind, 1, queue=summary.name)) and rows[0].get("state") != "empty":
                yield f"{summary.name}: ", {key: rows[0][key], "queue": summary.name}


def _explain_dead_letters(
    view: View, summaries: list[Summary], place: str, prefix: str | None, schema: str | None, *, json: bool
) -> bool:
    """Print how many dead letters each queue has, and the commands that show them and retry or redrive them.

    Returns True if there are any.
    """
    counts = {summary.name: summary.count("dead") for summary in summaries if summary.count("dead")}
    for name, count in counts.items():
        queue = view.place(name)
        are_calls = is_dead_call(Reader(queue))
        sentence = f"{name}: {count_dead_letters(count, are_calls=are_calls)}"
        show = f"dead-letters PLACE {queue.option}"
        again = f"retry PLACE --queue {name} --state dead" if are_calls else f"{show} --redrive"
        command = shell_commands(f"{show}\n{again}", place, prefix, schema)
        if json:
            about = {"store": queue.store, **queue.label, "dead_letters": count}
            print_json({"state": "dead", "sentence": sentence, "command": command, **about})
        else:
            echo_lines(sentence, command)
    return bool(counts)
