"""The command `qstore work`."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
from importlib import import_module
from typing import Annotated

import typer

from qstore.errors import QstoreError
from qstore.validation import check_int
from qstore.worker import AsyncWorker, Worker

EXIT_TIME = 10
"""Seconds after which the process ends, although threads of the application are still running."""


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(work)


def work(
    target: Annotated[
        str, typer.Argument(help="The worker, such as shop.jobs:worker.", metavar="MODULE:WORKER", show_default=False)
    ],
    concurrency: Annotated[
        int | None, typer.Option(help="How many messages to handle at a time, instead of the worker's own setting.")
    ] = None,
) -> None:
    """Run a worker of your application until SIGTERM or Ctrl-C.

    The first signal lets the handlers finish. A second one ends the process at once.

    Exit codes: 0 after the first signal; 1 or 2 after an error.
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    logging.getLogger("alembic").setLevel(logging.WARNING)  # it logs each of its plugins when it is imported
    worker = _find(target)
    if concurrency is not None:
        worker.settings.concurrency = check_int("--concurrency", concurrency, at_least=1, at_most=1000)
    code = 0
    try:
        if isinstance(worker, AsyncWorker):
            asyncio.run(worker.run())
        else:
            worker.run()
    except QstoreError:  # the program prints it in one line
        code = 2
        raise
    except Exception:
        logging.getLogger("qstore.worker").exception("the worker has failed")
        code = 1
    finally:
        end = threading.Timer(EXIT_TIME, os._exit, [code])
        end.daemon = True
        end.start()
    raise typer.Exit(code)


def _find(target: str) -> Worker | AsyncWorker:
    module_name, _, name = target.partition(":")
    if not module_name or not name:
        raise typer.BadParameter(f"expected MODULE:WORKER, such as shop.jobs:worker, found {target!r}")
    sys.path.insert(0, os.getcwd())
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise
        raise typer.BadParameter(f"there is no module {error.name}, seen from {os.getcwd()}") from error
    worker = getattr(module, name, None)
    if isinstance(worker, (Worker, AsyncWorker)):
        return worker
    workers = [found for found, value in vars(module).items() if isinstance(value, (Worker, AsyncWorker))]
    known = f"it has {', '.join(workers)}" if workers else "it has none"
    raise typer.BadParameter(f"{module_name} has no worker {name!r}; {known}")
