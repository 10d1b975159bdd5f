"""The command `qstore workers`."""

from datetime import datetime
from typing import Any

import typer

from qstore.cli.output import Json, Place, Prefix, Queue, Schema, echo_lines, print_json, print_list, shell_commands
from qstore.cli.pauses import echo_pause
from qstore.cli.reading import viewing
from qstore.explore.durations import format_duration

_HEADINGS = ("worker", "state", "up for", "last seen", "version", "queues", "handling")

MOST_MESSAGES = 5
"""The maximum number of messages that are listed for each worker."""


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(workers)


def workers(
    place: Place, queue: Queue = None, json: Json = False, prefix: Prefix = None, schema: Schema = None
) -> None:
    """Show the workers, and the messages that they are handling.

    A worker writes a heartbeat about every 10 s. Its state is:

    \b
      alive    its last heartbeat is at most 60 s old
      stopped  it has stopped in an orderly way
      lost     neither: it was killed, or cannot reach the database

    Loops of your own that call claim or receive are not listed. The command reads the activity store, and never writes.
    """  # noqa: D301  click does not wrap the paragraph after \b
    with viewing(place, queue, prefix, schema) as view:
        sources = view.activity.sources(None)
        found = view.activity.workers()
        if not sources:
            say_that_nothing_is_recorded(place, prefix, schema)
        elif json:
            for worker in found:
                print_json(worker)
        else:
            now = sources[0].time(0)
            print_list(_HEADINGS, [_cells(worker, now) for worker in found], right=("up for", "last seen"))
            served = {name for worker in found if worker["is_alive"] for name in worker["queues"]}
            if unserved := [name for name in view.queues if name not in served]:
                which = f" for {', '.join(unserved)}" if served else ""
                echo_lines(f"No worker is alive{which}. To start one:", "qstore work MODULE:WORKER")
            for pause in (*view.activity.pauses(), *view.activity.paused_tasks()):
                echo_pause(pause, place, prefix, schema)


def say_that_nothing_is_recorded(place: str, prefix: str | None, schema: str | None) -> None:
    """Explain on stderr how a place gets an activity store."""
    echo_lines(
        "Nothing is recorded, because there is no queue with an activity store.",
        'If your application mounts its queues, add "activity" to `stores` of mount(),',
        "and autogenerate a revision. Otherwise, run:",
        shell_commands("migrate upgrade PLACE --store activity", place, prefix, schema),
        err=True,
    )


def _cells(worker: dict[str, Any], now: datetime) -> tuple[str, ...]:
    state = "alive" if worker["is_alive"] else "lost" if worker["stopped_at"] is None else "stopped"
    until = now if worker["is_alive"] else worker["seen_at"]
    messages = sorted(worker["messages"], key=lambda message: message["started_at"])
    handling = [
        " ".join(
            filter(
                None,
                (running["queue"], str(running["id"]), running["kind"], f"({_span(running['started_at'], until)})"),
            )
        )
        for running in messages[:MOST_MESSAGES]
    ]
    if len(messages) > MOST_MESSAGES:
        handling.append(f"{len(messages) - MOST_MESSAGES:,} more")
    return (
        worker["worker_id"],
        state,
        _span(worker["started_at"], until),
        f"{_span(worker['seen_at'], now)} ago",
        worker["version"],
        ", ".join(worker["queues"]),
        ", ".join(handling) or ("nothing" if worker["is_alive"] else ""),
    )


def _span(start: datetime, end: datetime) -> str:
    return format_duration(max((end - start).total_seconds(), 0))
