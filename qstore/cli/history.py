"""The command `qstore history`: attempts, the tracebacks of one message, and totals for each hour."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from qstore.cli.input import parse_when
from qstore.cli.output import (
    MOST_ROWS,
    Json,
    Kind,
    Place,
    Prefix,
    Queue,
    Schema,
    clock_time,
    echo,
    echo_lines,
    print_json,
    print_list,
    shell_commands,
)
from qstore.cli.queue_options import Store, chosen_queues
from qstore.cli.reading import viewing
from qstore.cli.workers import say_that_nothing_is_recorded
from qstore.errors import InvalidInput
from qstore.explore import View
from qstore.explore.durations import format_short_duration

Record = dict[str, Any]

DAY = 86_400

_WHAT_IS_KEPT = (
    "Workers keep failures for 14 days, and successes for as long as their option\n"
    "`history` says. Attempts that still run are in `qstore workers`."
)


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(history)


def history(
    place: Place,
    id: Annotated[
        int | None,
        typer.Argument(help="Show the attempts of this message, with their tracebacks.", metavar="ID"),
    ] = None,
    failed: Annotated[bool, typer.Option("--failed", help="Only failed attempts.")] = False,
    kind: Kind = None,
    group: Annotated[str | None, typer.Option(help="Only messages of this group.", metavar="NAME")] = None,
    error: Annotated[
        str | None, typer.Option(help="Only attempts whose error contains this text. Case matters.", metavar="TEXT")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            help="Only since then: a duration such as 12h, or a time such as '2030-01-31 22:00' (UTC).", metavar="WHEN"
        ),
    ] = None,
    totals: Annotated[
        bool,
        typer.Option("--totals", help="Show counts, durations and backlog for each hour, by default of the last day."),
    ] = False,
    most: Annotated[int, typer.Option("-n", help="The maximum number of attempts.", min=1, max=MOST_ROWS)] = 20,
    store: Store = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Show the last attempts of workers, or totals for each hour.

    Without ID, list the attempts with their durations and errors, the newest first. With ID, show the attempts of this
    message with their tracebacks, also while it waits for a retry.

    Failures are kept for 14 days. Successes are kept for as long as the worker's option `history` says. Workers of
    tasks keep them by default, and other workers do not.

    --totals counts all attempts of the last 14 days, also without `history`. It begins at the full hour, and takes no
    ID, --failed, --group or --error. The backlog is the last one that a worker has recorded in that hour, and includes
    all kinds. If messages wait and no worker is alive, a last line has their number.

    The command reads the activity store, and never writes. Exit code 1 if ID has no attempts.
    """
    start = None if since is None else parse_when("--since", since)
    filters: Record = {"message_id": id, "failed": failed or None, "group_id": group, "error": error}
    is_filtered = any(value is not None for value in filters.values())
    if totals and is_filtered:
        raise InvalidInput("--totals", "expected no ID, --failed, --group or --error. Use --kind, --since and --queue")
    with viewing(place, queue, prefix, schema) as view:
        queues = chosen_queues(view, store, None)
        names: list[str | None] = [None] if store is None else [location.name for location in queues]
        if not (sources := [source for name in names for source in view.activity.sources(name)]):
            say_that_nothing_is_recorded(place, prefix, schema)
            raise typer.Exit(0 if id is None else 1)
        has_several = len(queues) > 1
        uncounted = []
        if totals:
            first_hour = _hour(sources[0].time(DAY if start is None else start))
            minutes = [total for name in names for total in view.activity.totals(queue=name, since=first_hour)]
            found = _hourly(minutes, kind)
            uncounted = (
                [] if json else [line for location in queues for line in _uncounted_backlog(view, location.name)]
            )
        else:
            filters |= {"kind": kind, "since": start, "limit": most + 1}
            found = [
                stored_attempt for name in names for stored_attempt in view.activity.attempts(queue=name, **filters)
            ]
            if len(names) > 1:
                found.sort(key=lambda attempt: attempt["started_at"], reverse=True)
    has_more = not totals and len(found) > most
    found = found[:most] if has_more else found
    if json:
        for record in found:
            print_json(record)
    elif not found and totals:
        echo_lines("No totals match. Running workers write them every few seconds.", "Try an earlier --since.")
    elif not found:
        is_narrowed = is_filtered or kind is not None or since is not None
        echo_lines("No attempts match." if is_narrowed else "No attempts are recorded.", _WHAT_IS_KEPT)
        explain = "\n".join(dict.fromkeys(f"explain PLACE --{location.kind.key} {id}" for location in queues))
        other = "history PLACE --totals" if id is None else explain
        echo_lines("See also:", shell_commands(other, place, prefix, schema))
    elif totals:
        _show_hours(found, has_several=has_several)
    elif id is not None:
        show_attempts(found)
    else:
        _show_list(found, has_several=has_several)
    for line in uncounted:
        echo(line)
    if has_more:
        echo("There are earlier attempts. To show more, pass a larger -n", err=json)
    if (
        not (json or totals)
        and id is None
        and (last := next((failure for failure in found if failure["traceback"]), None))
    ):
        command = f"history PLACE {last['message_id']} --queue {last['queue']}"
        echo_lines("For the tracebacks of a message:", shell_commands(command, place, prefix, schema))
    raise typer.Exit(0 if found or id is None else 1)


def show_attempts(attempts: list[Record]) -> None:
    """Print the result of `view.activity.attempts` with its tracebacks, the oldest attempt of each queue first."""
    before = None
    for row in sorted(attempts, key=lambda attempt: (attempt["queue"], attempt["id"])):
        kind = f" ({row['kind']})" if row["kind"] else ""
        echo(f"{row['queue']} {row['message_id']}{kind}, attempt {row['attempt']}: {row['outcome']}")
        time = f"{clock_time(row['started_at'])} UTC"
        if _was_cut_off(row):
            echo(f"  noticed {time}. Its start and its worker are not recorded: `qstore workers` lists lost workers")
        else:
            echo(f"  started {time}, took {format_short_duration(row['duration'])}, on {row['worker_id']}")
        if row["traceback"] and row["traceback"] == before:
            echo("  the same traceback as above")
        else:
            for line in (row["traceback"] or row["error"] or "").rstrip("\n").split("\n"):
                echo(f"  {line}".rstrip(" "))
        before = row["traceback"]


def _was_cut_off(attempt: Record) -> bool:
    """Whether the attempt's own worker never finished it, so that the next worker has recorded it."""
    return attempt["worker_id"] is None


def _show_list(attempts: list[Record], *, has_several: bool) -> None:
    headings = ("started (UTC)", "queue", "id", "kind", "attempt", "outcome", "took", "group", "error")
    rows = [
        (
            clock_time(attempt["started_at"]),
            attempt["queue"] if has_several else "",
            str(attempt["message_id"]),
            attempt["kind"] or "",
            str(attempt["attempt"]),
            "dead" if attempt["outcome"] == "dead-lettered" else attempt["outcome"],
            "" if _was_cut_off(attempt) else format_short_duration(attempt["duration"]),
            attempt["group_id"] or "",
            attempt["error"] or "",
        )
        for attempt in attempts
    ]
    print_list(headings, rows, right=("id", "attempt", "took"), long=2)


def _hourly(minutes: list[Record], kind: str | None) -> list[Record]:
    """Add up the totals of each queue and hour. The backlog is the last one of the hour, and includes all kinds."""
    hours: dict[tuple[str, datetime], Record] = {}
    for minute in minutes:
        key = minute["queue"], _hour(minute["minute"])
        zeros = {"succeeded": 0, "failed": 0, "total_duration": 0.0, "longest_duration": 0.0, "backlog": None}
        hour = hours.setdefault(key, {"hour": key[1], "queue": key[0], **zeros})
        if minute["backlog"] is not None:
            hour["backlog"] = minute["backlog"]
        if kind is None or kind == minute["kind"]:
            for name in ("succeeded", "failed", "total_duration"):
                hour[name] += minute[name]
            hour["longest_duration"] = max(hour["longest_duration"], minute["longest_duration"])
    having = {minute["queue"] for minute in minutes if kind is None or kind == minute["kind"]}
    return [hours[key] for key in sorted(hours) if key[0] in having]


def _uncounted_backlog(view: View, queue: str) -> Iterator[str]:
    """Yield a sentence with the backlog of a queue that has no live worker. Only workers write it to the totals."""
    [counts] = view.browse.counts(queue)
    if counts.backlog.value and not any(worker["is_alive"] for worker in view.activity.workers(queue=queue)):
        yield f"The backlog of {queue} is {counts.backlog} now. No worker is alive to record it."


def _show_hours(hours: list[Record], *, has_several: bool) -> None:
    headings = ("queue", "hour (UTC)", "succeeded", "failed", "average", "longest", "backlog")
    rows = [
        (
            hour["queue"] if has_several else "",
            f"{hour['hour']:%Y-%m-%d %H:%M}",
            f"{hour['succeeded']:,}",
            f"{hour['failed']:,}",
            format_short_duration(hour["total_duration"] / count)
            if (count := hour["succeeded"] + hour["failed"])
            else "",
            format_short_duration(hour["longest_duration"]) if count else "",
            "" if hour["backlog"] is None else f"{hour['backlog']:,}",
        )
        for hour in hours
    ]
    print_list(headings, rows, right=headings[2:], long=0)


def _hour(time: datetime) -> datetime:
    return time.astimezone(UTC).replace(minute=0, second=0, microsecond=0)
