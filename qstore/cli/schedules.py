"""The command `qstore schedules`."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Annotated, Any

import typer
from sqlalchemy import Engine

from qstore.cli.output import MOST_ROWS, Json, Prefix, Schema, console, echo, print_json, table
from qstore.cli.reading import viewing
from qstore.cli.repositories import writable
from qstore.cli.stored_schedules import HEADINGS, cells, change_schedule, print_schedules
from qstore.cli.work import find_worker
from qstore.compat.sqlalchemy.greenlets import greenlet_spawn
from qstore.errors import InvalidInput, short_repr
from qstore.explore.schedules import Operator
from qstore.repository.connections import engine_behind
from qstore.tasks.schedules.in_code import Ticker
from qstore.worker import AsyncWorker, Worker


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(schedules)


def _action(text: str) -> Any:
    return typer.Option(help=text, metavar="KEY")


def schedules(
    target: Annotated[
        str,
        typer.Argument(
            help="A file or a database URL, or a worker as for `qstore work`.",
            metavar="PLACE|MODULE:WORKER",
            show_default=False,
        ),
    ],
    task: Annotated[str | None, typer.Option(help="Only the schedules of this task.", metavar="NAME")] = None,
    key_prefix: Annotated[str, typer.Option(help="List only keys that start with this.", metavar="TEXT")] = "",
    most: Annotated[int, typer.Option("-n", min=1, max=MOST_ROWS, help="The most keys to list.", metavar="N")] = 100,
    run: Annotated[str | None, _action("Send the call of this schedule now.")] = None,
    pause: Annotated[str | None, _action("Stop the ticks of this schedule.")] = None,
    resume: Annotated[str | None, _action("Go on with the first tick after now.")] = None,
    remove: Annotated[str | None, _action("Remove this schedule. Its calls stay.")] = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """List schedules, or run, pause, resume or remove one.

    PLACE has the schedules that were made at run time, and the schedules in code that workers have stored.
    MODULE:WORKER has the schedules in that worker's code, and takes only --run and --json. If a next tick is in the
    past, no worker has run since then.

    To change a schedule that was made at run time, pass --task and its key. For a schedule in code, pass only its
    name. Exit code 1 if --pause, --resume or --remove changes nothing.

    --json prints one object for each schedule. A schedule in code has the keys name, task, queue, definition,
    last_tick, last_sent, next_tick and is_paused. last_sent is earlier than last_tick if that tick was skipped. The
    others have store, task, key, cron, every, timezone, arguments, is_paused, next_tick, last_tick and last_call.

    --run sends one call with the arguments of the schedule, and prints its ref. Its scheduled_for is the current time.
    It neither moves a tick nor holds one back.
    """
    given = {"run": run, "pause": pause, "resume": resume, "remove": remove}
    actions = {name: key for name, key in given.items() if key is not None}
    if len(actions) > 1:
        raise typer.BadParameter(f"expected one action, found --{' and --'.join(actions)}")
    if _names_worker(target):
        if actions.keys() - {"run"} or task or key_prefix or prefix or schema:
            raise typer.BadParameter("MODULE:WORKER takes only --run and --json. Pass the file or URL of the database")
        _of_worker(target, run, json=json)
        return
    with viewing(target, None, prefix, schema) as view:
        if not actions:
            print_schedules(view, task, key_prefix, most, json=json)
            return
        [(action, key)] = actions.items()
        with writable(view, target, prefix, schema) as locations:
            change_schedule(Operator(view, locations), action, task, key, json=json)


def _names_worker(target: str) -> bool:
    module, _, name = target.rpartition(":")
    return bool(module) and name.isidentifier() and "://" not in target and not os.path.exists(target)


def _of_worker(target: str, run: str | None, *, json: bool) -> None:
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
        console().print(table(HEADINGS, [cells(row) for row in rows], left=HEADINGS))
    else:
        echo(f"{target} has no schedules")


def _listed(worker: Worker | AsyncWorker) -> list[dict[str, Any]]:
    with _tickers(worker) as tickers:
        return sorted((row for ticker, engine in tickers for row in ticker.listed(engine)), key=lambda row: row["name"])


def _run_now(worker: Worker | AsyncWorker, name: str) -> list[dict[str, Any]]:
    with _tickers(worker) as tickers:
        known = {
            row["name"]: (known_ticker, engine)
            for known_ticker, engine in tickers
            for row in known_ticker.listed(engine)
        }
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
        yield [(job, engine) for periodic, engine in queues for job in periodic if isinstance(job, Ticker)]
    finally:
        for _, engine in queues:
            engine.dispose()  # an async connection must be closed while its event loop runs
