"""The commands `qstore stats` and `qstore watch`."""

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.live import Live
from rich.table import Table

from qstore import View
from qstore.cli.input import duration
from qstore.cli.output import Json, Place, Prefix, Queue, Schema, console, print_json, table
from qstore.cli.pauses import describe_pause, echo_pause
from qstore.cli.reading import raise_errors, viewing
from qstore.common.escaping import escape
from qstore.common.validation import parse_seconds
from qstore.errors import InvalidInput
from qstore.explore.activity.paused_tasks import paused_tasks_of
from qstore.explore.activity.tables import sources_of
from qstore.explore.rows.reading import Reader
from qstore.explore.summary import HEADINGS, Summary, cells
from qstore.stores import QUEUES

LONGEST_INTERVAL = 366 * 86_400
"""The highest value of `watch --every`, in seconds."""

FULL_WIDTH = 110
"""Width of a terminal, in characters, from which `stats` shows all its columns."""


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command()(stats)
    app.command()(watch)


def stats(place: Place, queue: Queue = None, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """Count the messages and keys of each store by state.

    \b
      ready      a worker can take the message now. If this number
                 keeps growing, there are too few workers
      waiting    another message of the group comes first, or no
                 worker can claim it (see `qstore doctor`)
      in flight  a worker has a lease
      delayed    due at a later time
      dead       dead letters
      expired    keys that no longer exist for readers
      oldest     the age of a localqueue's oldest message, even if it
                 is delayed. Other stores do not record this (n/a)
      log        the size of SQLite's write-ahead log. If it keeps
                 growing, a transaction stays open

    The columns format, file and log need a terminal with 110 columns. Paused queues and tasks are listed below the
    table. The command never writes.

    \b
    --json prints a list with an object for each store. It also has:
      states        the counts, without states that have no messages
      oldest_ready  for how many seconds a message of a localqueue has
                    been ready without a worker taking it
      pause         null, or the reason and paused_at of a queue
      paused_tasks  for a queue of tasks, the task, reason and paused_at
                    of each paused task
      name          the name of the store in PLACE
      queue         the name to pass as --queue, or null for a localkv
      error         why the store cannot be read

    If a file of a directory cannot be read, the other stores are shown, and the exit code is 2.
    """  # noqa: D301  click does not wrap the paragraph after \b
    with viewing(place, queue, prefix, schema) as view:
        found = view.summary()
        if json:
            print_json(_as_json(view, found))
        else:
            screen = console()
            screen.print(_summary_table(found, screen.width))
            for pause in _all_pauses(view, found):
                echo_pause(pause, place, prefix, schema)
    raise_errors(found, place, prefix, schema)


def _pauses(view: View, found: list[Summary]) -> dict[str, dict[str, Any]]:
    """Return the pauses by the names of their queues. Queues that cannot be read are left out."""
    readable = [summary.name for summary in found if summary.store in QUEUES and summary.error is None]
    asked = [None] if len(readable) == len(view.queues) else readable
    return {pause["queue"]: pause for name in asked for pause in view.activity.pauses(queue=name)}


def _all_pauses(view: View, found: list[Summary]) -> list[dict[str, Any]]:
    """Return the pauses of the queues, and then those of the tasks."""
    of_tasks = {pause["task"]: pause for pauses in _paused_tasks(view, found).values() for pause in pauses}
    return [*_pauses(view, found).values(), *of_tasks.values()]


def _paused_tasks(view: View, found: list[Summary]) -> dict[str, list[dict[str, Any]]]:
    """Return the paused tasks by the names of the queues of their mount."""
    readable = {summary.name for summary in found if summary.error is None}
    queues = [location for location in view.places if location.queue and location.name in readable]
    paused: dict[str, list[dict[str, Any]]] = {}
    for source in sources_of([Reader(location) for location in queues]):
        paused |= dict.fromkeys(source.names.values(), paused_tasks_of(source))
    return paused


def _as_json(view: View, found: list[Summary]) -> list[dict[str, Any]]:
    """Convert summaries to dicts, with the names and pauses of the queues."""
    rows = []
    pauses = _pauses(view, found)
    paused_tasks = _paused_tasks(view, found)
    for location, summary in zip(view.places, found, strict=True):
        row = asdict(summary)
        row["queue"] = location.name if location.kind.is_queue else None
        if location.kind.is_queue:
            pause = pauses.get(location.name)
            row["pause"] = pause and {"reason": pause["reason"], "paused_at": pause["paused_at"]}
        if location.name in paused_tasks:
            row["paused_tasks"] = paused_tasks[location.name]
        rows.append(row)
    return rows


def watch(
    place: Place,
    every: Annotated[str, duration("The time between two updates, at least 0.05 s")] = "1",
    count: Annotated[int | None, typer.Option(help="Stop after this number of updates.", min=1)] = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Show the output of `stats`, and update it until Ctrl-C.

    The column rows/s shows how fast each store grows or shrinks. With --json, each update is one line with the keys at
    and stores.
    """
    pause = parse_seconds("--every", every)
    if not 0.05 <= pause <= LONGEST_INTERVAL:  # also NaN
        raise InvalidInput("--every", f"expected at least 0.05 and at most {LONGEST_INTERVAL:,} seconds, found {pause}")
    found: list[Summary] = []
    with viewing(place, queue, prefix, schema) as view, suppress(KeyboardInterrupt):
        updates = _updates(view, pause, count)
        if json:
            for found, _ in updates:
                print_json({"at": time.time(), "stores": _as_json(view, found)})
        else:
            screen = console()
            with Live(console=screen, auto_refresh=False) as live:
                for found, before in updates:
                    paused = (escape(describe_pause(active_pause)) for active_pause in _all_pauses(view, found))
                    live.update(Group(_summary_table(found, screen.width, before, pause), *paused), refresh=True)
            if not screen.is_terminal:
                typer.echo()
    raise_errors(found, place, prefix, schema)


def _updates(view: View, every: float, count: int | None) -> Iterator[tuple[list[Summary], list[Summary]]]:
    before: list[Summary] = []
    count_shown = 0
    while count is None or count_shown < count:
        if count_shown:
            time.sleep(every)
        found = view.summary()
        yield found, before or found
        before = found
        count_shown = count_shown + 1


def _summary_table(found: list[Summary], width: int, before: list[Summary] | None = None, every: float = 1.0) -> Table:
    rows = [cells(summary) for summary in found]
    headings: tuple[str, ...] = HEADINGS
    if before is not None:
        headings = (*HEADINGS, "rows/s")
        speeds = [(new.rows - old.rows) / every for new, old in zip(found, before, strict=True)]
        rows = [(*row, f"{speed:+,.0f}" if speed else "") for row, speed in zip(rows, speeds, strict=True)]
    hidden = set[str]() if width >= FULL_WIDTH else {"format", "file", "log"}
    if hidden and not any(summary.count("dead") for summary in found):
        hidden.add("dead")
    kept = [index for index, name in enumerate(headings) if name not in hidden]
    return table(
        tuple(headings[index] for index in kept),
        [tuple(row[index] for index in kept) for row in rows],
        left=HEADINGS[:2],
    )
