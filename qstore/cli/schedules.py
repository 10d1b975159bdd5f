"""The command `qstore schedules`."""

from __future__ import annotations

import asyncio
from contextlib import closing
from datetime import datetime
from typing import Annotated, Any

import typer
from sqlalchemy.util import greenlet_spawn

from qstore.cli.output import Json, clock_time, console, echo, print_json, table
from qstore.cli.work import find_worker
from qstore.repository import engine_behind
from qstore.tasks.schedules import Ticker
from qstore.worker import AsyncWorker, Worker

_HEADINGS = ("schedule", "task", "queue", "definition", "last tick (UTC)", "next tick (UTC)")


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(schedules)


def schedules(
    target: Annotated[
        str, typer.Argument(help="The worker, as for `qstore work`.", metavar="MODULE:WORKER", show_default=False)
    ],
    json: Json = False,
) -> None:
    """List the schedules of a worker, with their last and next tick. This changes nothing.

    If the next tick is in the past, no worker has run since then.
    """
    with closing(asyncio.Runner()) as runner:
        worker = find_worker(target, runner)
        rows = runner.run(greenlet_spawn(_listed, worker)) if isinstance(worker, AsyncWorker) else _listed(worker)
    if json:
        for row in rows:
            print_json(row)
    elif rows:
        console().print(table(_HEADINGS, [_cells(row) for row in rows], left=_HEADINGS))
    else:
        echo(f"{target} has no schedules")


def _listed(worker: Worker | AsyncWorker) -> list[dict[str, Any]]:
    rows = []
    engines = [engine_behind(settings.queue) for settings in worker.all_settings]
    try:
        for settings, engine in zip(worker.all_settings, engines, strict=True):
            rows += [row for each in settings.periodic if isinstance(each, Ticker) for row in each.listed(engine)]
    finally:
        for engine in engines:
            engine.dispose()  # an async connection must be closed while its event loop runs
    return sorted(rows, key=lambda row: row["name"])


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    last = _time(row["last_tick"]) + ("" if row["last_tick"] == row["last_sent"] else " (skipped)")
    return row["name"], row["task"], row["queue"], row["definition"], last, _time(row["next_tick"])


def _time(tick: datetime | None) -> str:
    return "never" if tick is None else clock_time(tick)
