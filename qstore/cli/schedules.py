"""The command `qstore schedules`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from functools import partial
from typing import Annotated, Any

import typer
from sqlalchemy import Engine
from sqlalchemy.util import greenlet_spawn

from qstore.cli.output import Json, clock_time, console, echo, print_json, table
from qstore.cli.work import find_worker
from qstore.errors import InvalidInput, short_repr
from qstore.repository import engine_behind
from qstore.tasks.schedules.in_code import Ticker
from qstore.worker import AsyncWorker, Worker

_HEADINGS = ("schedule", "task", "queue", "definition", "last tick (UTC)", "next tick (UTC)")


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(schedules)


def schedules(
    target: Annotated[
        str, typer.Argument(help="The worker, as for `qstore work`.", metavar="MODULE:WORKER", show_default=False)
    ],
    run: Annotated[str | None, typer.Option(help="Send the call of this schedule now.", metavar="NAME")] = None,
    json: Json = False,
) -> None:
    """List the schedules of a worker, or run one now.

    The list has the last and the next tick of each schedule. If the next tick is in the past, no worker has run since
    then.

    --json prints one object for each schedule, with the keys name, task, queue, definition, last_tick, last_sent and
    next_tick. last_sent is earlier than last_tick if that tick was skipped.

    --run sends one call with the arguments of the schedule, and prints its ref. Its scheduled_for is the present time.
    It neither moves a tick nor holds one back.
    """
    with closing(asyncio.Runner()) as runner:
        worker = find_worker(target, runner)
        work = partial(_listed, worker) if run is None else partial(_run_now, worker, run)
        rows = runner.run(greenlet_spawn(work)) if isinstance(worker, AsyncWorker) else work()
    if json:
        for row in rows:
            print_json(row)
    elif run is not None:
        echo(f"{run}: sent the call {rows[0]['ref']}")
    elif rows:
        console().print(table(_HEADINGS, [_cells(row) for row in rows], left=_HEADINGS))
    else:
        echo(f"{target} has no schedules")


def _listed(worker: Worker | AsyncWorker) -> list[dict[str, Any]]:
    with _tickers(worker) as tickers:
        return sorted((row for each, engine in tickers for row in each.listed(engine)), key=lambda row: row["name"])


def _run_now(worker: Worker | AsyncWorker, name: str) -> list[dict[str, Any]]:
    with _tickers(worker) as tickers:
        known = {row["name"]: (each, engine) for each, engine in tickers for row in each.listed(engine)}
        if name not in known:
            expected = f"one of {', '.join(sorted(known))}" if known else "a worker with schedules"
            raise InvalidInput("--run", f"expected {expected}, found {short_repr(name)}")
        ticker, engine = known[name]
        sent = ticker.run_now(engine, name)
    return [{"name": name, "ref": f"{sent.queue}:{sent.id}"}]


@contextmanager
def _tickers(worker: Worker | AsyncWorker) -> Iterator[list[tuple[Ticker, Engine]]]:
    queues = [(settings.periodic, engine_behind(settings.queue)) for settings in worker.all_settings]
    try:
        yield [(each, engine) for periodic, engine in queues for each in periodic if isinstance(each, Ticker)]
    finally:
        for _, engine in queues:
            engine.dispose()  # an async connection must be closed while its event loop runs


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    last = _time(row["last_tick"]) + ("" if row["last_tick"] == row["last_sent"] else " (skipped)")
    return row["name"], row["task"], row["queue"], row["definition"], last, _time(row["next_tick"])


def _time(tick: datetime | None) -> str:
    return "never" if tick is None else clock_time(tick)
