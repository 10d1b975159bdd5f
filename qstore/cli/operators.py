"""Commands for operators: `dead-letters`, `release`, `delete`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import StrEnum, auto
from typing import Annotated, Any, Literal

import typer

from qstore import View, open_view
from qstore.cli.input import confirm
from qstore.cli.output import (
    MOST_ROWS,
    Json,
    Place,
    Prefix,
    Queue,
    Schema,
    console,
    naming_of,
    print_json,
    rows_table,
    shell_commands,
)
from qstore.cli.repositories import ask_for_queue, meant_by_prefix, open_repository
from qstore.discovery import StoreLocation, choose_queue, display_target
from qstore.errors import InvalidInput
from qstore.escaping import escape

BATCH = 1000
"""Dead letters that one transaction returns or deletes. Other writers get their turn between two batches."""


class QueueKind(StrEnum):
    """The stores that have messages."""

    transport = auto()
    localqueue = auto()


Store = Annotated[QueueKind | None, typer.Option(help="The store, if PLACE has both a transport and a localqueue.")]
Id = Annotated[int, typer.Argument(help="The id of a message, or its seq in the transport.", metavar="ID")]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("dead-letters")(dead_letters)
    app.command()(release)
    app.command()(delete)


def dead_letters(
    place: Place,
    ids: Annotated[
        list[int] | None,
        typer.Argument(help="Only these. Without --redrive and --delete, show them completely.", metavar="[ID…]"),
    ] = None,
    redrive: Annotated[bool, typer.Option("--redrive", help="Return them to their old places in the queue.")] = False,
    remove: Annotated[bool, typer.Option("--delete", help="Delete them.")] = False,
    most: Annotated[
        int | None,
        typer.Option(
            "-n",
            help="Only the first ones of each queue. By default, 20 are shown, and all returned or deleted.",
            min=1,
            max=MOST_ROWS,
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    store: Store = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Show the messages that workers could not handle. With --redrive, return them to the queue.

    Correct the cause first. Exit code 1 if an ID is not in the dead letters.
    """
    if redrive and remove:
        raise InvalidInput("--delete", "expected --redrive or --delete, found both")
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        queues = _queues(view, store, queue, required=bool(ids))
        if ids or redrive or remove:
            queues = meant_by_prefix(queues, naming_of(prefix, schema))
        if ids:
            queues = [_only(queues)]
        if not (redrive or remove):
            _show_each(view, queues[0], ids, json=json) if ids else _show(view, queues, most or 20, json=json)
            return
        if remove and not (ids or yes):
            _confirm_deletion(place, queues, most)
        done = "deleted" if remove else "returned to the queue"
        for each in queues:
            with open_repository(each.kind.repository, place, prefix, schema, queue=each.name) as repository:
                change = repository.delete_dead_letters if remove else repository.redrive
                batches = _batches_of(ids) if ids else _first_batches(view, each, most or sys.maxsize)
                count = _change_all(change, batches, each.name, done)
            if json:
                print_json({"store": each.store, **each.label, "count": count})
            else:
                typer.echo(f"{each.name}: {count:,} {done}")
            _exit_if_missing(len(set(ids or ())) - count)


def release(
    place: Place,
    id: Id,
    store: Store = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Make a message available at once, whichever worker has it. Exit code 1 if it does not exist.

    Use this if the worker no longer runs, or wait until its lease ends. If the worker still runs, the message may be
    handled twice.
    """
    _change("released", place, id, store, queue, prefix, schema, json=json)


def delete(
    place: Place,
    id: Id,
    store: Store = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Delete a message, whichever worker has it. Exit code 1 if it does not exist."""
    _change("deleted", place, id, store, queue, prefix, schema, json=json)


def _change(
    done: Literal["released", "deleted"],
    place: str,
    id: int,
    store: QueueKind | None,
    queue: str | None,
    prefix: str | None,
    schema: str | None,
    *,
    json: bool,
) -> None:
    with open_view(place, naming=naming_of(prefix, schema)) as view:
        chosen = _only(meant_by_prefix(_queues(view, store, queue), naming_of(prefix, schema)))
        with open_repository(chosen.kind.repository, place, prefix, schema, queue=chosen.name) as repository:
            found = repository.release(id) if done == "released" else repository.delete(id)
        if json:
            print_json({"id": id, done: found, **chosen.label})
        else:
            message: dict[str, Any] = {chosen.kind.key: id}
            why = view.explain(**message, queue=chosen.name)
            sentence, command = why.sentence, why.command
            if why.state == "dead" and done == "deleted":
                sentence, command = f"{sentence} Or delete it:", f"dead-letters PLACE {id} {chosen.option} --delete"
            if found:
                typer.echo(f"message {id} {done}")
            elif why.state != "dead":
                typer.echo(f"there is no message {id}", err=True)
            if why.state in ("dead", "behind"):
                typer.echo(
                    "\n".join(filter(None, (sentence, shell_commands(command, place, prefix, schema)))), err=not found
                )
    raise typer.Exit(0 if found else 1)


def _queues(
    view: View, store: QueueKind | None, queue: str | None, *, required: bool = True
) -> Sequence[StoreLocation]:
    """Return the queues that --store and --queue leave. `required`: a place without queues is an error."""
    found = [each for each in view.places if each.kind.is_queue]
    if not found and (required or store):
        raise InvalidInput("PLACE", f"expected a transport or a localqueue, found only {', '.join(view.stores)}")
    if queue is not None:
        found = [choose_queue(found, queue, "--queue")]
        if store not in (None, found[0].store):
            raise InvalidInput("--queue", f"expected a {store}, found the {found[0].store} {queue!r}")
    if store is None:
        return found
    return [each for each in found if each.store == store] or [view.place(store.value)]  # which raises FormatError


def _only(queues: Sequence[StoreLocation]) -> StoreLocation:
    if len(queues) == 1:
        return queues[0]
    if queues[0].needs_name:
        raise ask_for_queue(queues)
    raise InvalidInput("--store", "expected transport or localqueue, because there are both. --queue also takes these")


def _confirm_deletion(place: str, queues: Sequence[StoreLocation], most: int | None) -> None:
    names = f" of {', '.join(each.name for each in queues)}" if any(each.needs_name for each in queues) else ""
    which = f"the first {most:,}" if most else "all"
    confirm(f"Delete {which} dead letters{names} in {display_target(place)}?", "Nothing was deleted.")


def _batches_of(ids: list[int]) -> list[list[int]]:
    """Split ids, the lowest first: a worker must not get a later message of a group before an earlier one."""
    ordered = sorted(set(ids))
    return [ordered[first : first + BATCH] for first in range(0, len(ordered), BATCH)]


def _first_batches(view: View, queue: StoreLocation, most: int) -> Iterator[list[int]]:
    """Read the ids of the first dead letters. Each comes once, also if its message becomes a dead letter again."""
    after = None
    for left in range(most, 0, -BATCH):
        rows = view.peek(queue.kind.dead_kind, min(left, BATCH), queue=queue.name, after=after)
        ids = [row[queue.kind.key] for row in rows]
        yield ids
        if len(ids) < BATCH:
            return
        after = ids[-1]


def _change_all(change: Callable[[list[int]], int], batches: Iterable[list[int]], store: str, done: str) -> int:
    """Return or delete dead letters, and count them. After an error, say how many were changed before it."""
    count = 0
    try:
        for batch in batches:
            count += change(batch)
    except (Exception, KeyboardInterrupt):
        if count:
            typer.echo(f"{store}: stopped after {count:,} were {done}. The others are still dead letters.", err=True)
        raise
    return count


def _show_each(view: View, queue: StoreLocation, ids: list[int], *, json: bool) -> None:
    """Print complete dead letters. Exit code 1 if one does not exist."""
    key, kind = queue.kind.key, queue.kind.dead_kind
    found = [
        row for id in sorted(set(ids)) for row in view.peek(kind, 1, queue=queue.name, after=id - 1) if row[key] == id
    ]
    for row in found:
        if json:
            print_json({"store": queue.store, **row})
        else:
            text = "\n".join(f"{name}: {value}" for name, value in row.items())
            typer.echo("\n".join(map(escape, text.split("\n"))))
    _exit_if_missing(len(set(ids)) - len(found))


def _exit_if_missing(count: int) -> None:
    if count > 0:
        typer.echo(f"{count:,} of these ids {'is' if count == 1 else 'are'} not in the dead letters", err=True)
        raise typer.Exit(1)


def _show(view: View, queues: Sequence[StoreLocation], most: int, *, json: bool) -> None:
    for queue in queues:
        rows = view.peek(queue.kind.dead_kind, most, queue=queue.name)
        if json:
            for row in rows:
                print_json({"store": queue.store, **row})
            continue
        count = view.summary(queue=queue.name)[0].count("dead")
        typer.echo(f"{queue.name}: {count:,} dead letter{'' if count == 1 else 's'}")
        if rows:
            console().print(rows_table(rows))
        if count > len(rows):
            typer.echo(f"{count - len(rows):,} more. To show all, add -n {count}")
