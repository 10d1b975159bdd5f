"""The part of `qstore schedules` that reads and changes a PLACE, without the application's code."""

from datetime import datetime
from itertools import chain, islice
from typing import Any

import typer

from qstore.cli.output import clock_time, echo, json_line, print_json, print_list
from qstore.errors import short_repr
from qstore.explore import View
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.runtime_schedules import definition_of, matching
from qstore.explore.rows.task_queues import task_localkvs
from qstore.explore.schedules import Operator, in_code

HEADINGS = ("schedule", "task", "queue", "definition", "last tick (UTC)", "next tick (UTC)")

_OF_RUN_TIME = ("store", "task", "key", "definition", "last tick (UTC)", "next tick (UTC)", "last call", "arguments")
_KEYS_IN_CODE = ("name", "task", "queue", "definition", "last_tick", "last_sent", "next_tick", "is_paused")
_UNCHANGED = {"pause": "active schedule", "resume": "paused schedule", "remove": "schedule"}


def print_schedules(view: View, task: str | None, key_prefix: str, most: int, *, json: bool) -> None:
    """Print the schedules in code, and the first schedules that were made at run time."""
    of_code = in_code(view, task, key_prefix)
    stores = task_localkvs(view.places)
    found = (
        {"store": location.name} | row for location in stores for row in matching(Reader(location), task, key_prefix)
    )
    if json:
        for row in chain(({key: schedule[key] for key in _KEYS_IN_CODE} for schedule in of_code), islice(found, most)):
            print_json(row)
    else:
        rows = [_run_time_cells(row, with_store=len(stores) > 1) for row in islice(found, most)]
        print_list(HEADINGS, [cells(row) for row in of_code], right=(), long=0)
        if of_code and rows:
            echo("")
        print_list(_OF_RUN_TIME, rows, right=())
        if not of_code and not rows:
            echo("No schedule matches." if task or key_prefix else "There are no schedules.")
    if next(found, None):
        echo(f"There are more than {most:,}. Pass a higher -n, or search with --task and --key-prefix.", err=True)


def change_schedule(operator: Operator, action: str, task: str | None, key: str, *, json: bool) -> None:
    """Run, pause, resume or remove a schedule. Exits with 1 if that changes nothing."""
    named = {"name": key} if task is None else {"task": task, "key": key}
    if action == "run":
        ref = operator.run(task, key)
        if json:
            print_json({**named, "ref": ref})
        else:
            echo(f"{key}: sent the call {ref}")
        return
    has_changed = operator.change(action, task, key)
    if json:
        print_json({**named, f"{action}d": has_changed})
    elif has_changed:
        echo(f"{key}: {action}d")
    else:
        where = "in code. For a key, pass --task" if task is None else f"of the task {short_repr(task)}"
        echo(f"Nothing was changed: there is no {_UNCHANGED[action]} {short_repr(key)} {where}.", err=True)
    if not has_changed:
        raise typer.Exit(1)


def cells(row: dict[str, Any]) -> tuple[str, ...]:
    """Return the cells under `HEADINGS` for a schedule in code."""
    last = _time(row["last_tick"]) + ("" if row["last_tick"] == row["last_sent"] else " (skipped)")
    return row["name"], row["task"], row["queue"], row["definition"], last, _next_tick(row)


def _run_time_cells(row: dict[str, Any], *, with_store: bool) -> tuple[str, ...]:
    return (
        row["store"] if with_store else "",
        row["task"],
        row["key"],
        definition_of(row),
        _time(row["last_tick"]) + (" (skipped)" if row["has_skipped"] else ""),
        _next_tick(row),
        row["last_call"] or "",
        json_line(row["arguments"]) if row["arguments"] else "",
    )


def _next_tick(row: dict[str, Any]) -> str:
    return "paused" if row["is_paused"] else _time(row["next_tick"])


def _time(tick: datetime | None) -> str:
    return "never" if tick is None else clock_time(tick)
