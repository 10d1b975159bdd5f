"""The command `qstore demo`."""

from __future__ import annotations

import os
import shlex
import signal
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress
from rich.syntax import Syntax
from rich.table import Table

from qstore import demo as demonstration
from qstore.backends.targets import read_file_name
from qstore.cli.output import echo, echo_lines
from qstore.cli.web import PORT, application, listen, serve
from qstore.errors import InvalidInput

SHOP = "shop.sqlite"
HOST = "127.0.0.1"

THINGS_TO_TRY = """\
A shop is taking orders, and two workers handle them. Three things to try:

  1. Open the queue "orders", and then a message of acme. Its page says why it waits.
  2. Open "Dead letters", and redrive those with ConnectionRefusedError. This time they succeed.
  3. Pause the queue "mails", watch its backlog grow, and resume it.
"""


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(demo)


def demo(
    directory: Annotated[
        Path | None,
        typer.Option("--dir", help="Keep the files in this directory. It must not contain stores.", metavar="DIR"),
    ] = None,
    web: Annotated[
        bool, typer.Option("--web", help="Run a shop and show its dashboard, until Ctrl-C. Needs the extra web.")
    ] = False,
    port: Annotated[
        int | None,
        typer.Option(help=f"The port for --web, by default {PORT}. With 0, the system chooses one.", min=0, max=65535),
    ] = None,
) -> None:
    """Show how an application uses qstore. Then kill a worker while it works, and check that nothing is lost."""
    if web:
        _show_dashboard(directory, PORT if port is None else port)
    elif port is not None:
        raise InvalidInput("--port", "expected it together with --web, found it alone")
    else:
        _show_guarantees(directory)


def _place(directory: Path | None) -> AbstractContextManager[str]:
    if directory:
        return nullcontext(read_file_name(directory, "dir"))
    return tempfile.TemporaryDirectory(prefix="qstore-demo-")


def _show_dashboard(directory: Path | None, port: int) -> None:
    application(SHOP, host=HOST)  # names a missing extra before any file exists
    from qstore.demo.running import running_shop  # noqa: PLC0415  the other commands do not wait for its tasks

    with _until_interrupted(), listen(HOST, port) as listener, _place(directory) as path:
        demonstration.prepare_directory(path, [SHOP])
        file = os.path.join(path, SHOP)
        # `closing` waits for a run of `doctor`, which needs the file.
        with running_shop(file), closing(application(file, host=HOST, allow_changes=True)) as app:
            echo_lines(THINGS_TO_TRY)
            serve(app, listener, file, host=HOST, allow_changes=True)
        if directory:
            echo(f"The shop has stopped. To look at it again: qstore web {shlex.quote(file)}")


@contextmanager
def _until_interrupted() -> Iterator[None]:
    """Let SIGTERM act as Ctrl-C, so that the files are also removed if it comes before the server runs."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with suppress(KeyboardInterrupt):
            yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _show_guarantees(directory: Path | None) -> None:
    console = Console()
    with _place(directory) as path:
        demonstration.prepare_directory(path)
        _heading(console, "Stores in files of their own")
        for call in demonstration.run_calls(path):
            console.print(_code(call, "pycon"))
        _heading(console, "A store in the database of an application")
        console.print(_code(demonstration.APPLICATION, "python"))
        _heading(console, f"{demonstration.WORKERS} workers charge {demonstration.ORDERS:,} orders. One is killed")
        is_kept = _show_workers(console, path)
    if directory:
        console.print(f"The files are in {directory}: qstore stats {directory}")
    if not is_kept:
        raise typer.Exit(1)


def _show_workers(console: Console, path: str) -> bool:
    """Show the progress of the workers, and then the results. Returns whether all promises were kept."""
    table = Table("", "found", "promised", "")
    is_kept = True
    with Progress(*Progress.get_default_columns(), MofNCompleteColumn(), console=console) as bar:
        task = bar.add_task("4 workers", total=demonstration.ORDERS)
        for found in demonstration.run_workers(path):
            if isinstance(found, demonstration.Result):
                is_kept = is_kept and found.is_kept
                verdict = "[green]kept[/]" if found.is_kept else "[bold red]BROKEN[/]"
                table.add_row(found.subject, f"{found.found:,}", f"{found.promised:,}", verdict)
            else:
                killed = f"1 worker was killed while it charged order {found.abandoned}"
                text = killed if found.abandoned else "4 workers"
                bar.update(task, completed=found.charged, description=text)
    console.print(table)
    return is_kept


def _heading(console: Console, text: str) -> None:
    console.print(f"\n[bold]{text}[/]\n")


def _code(code: str, language: str) -> Syntax:
    return Syntax(code.rstrip(), language, theme="ansi_dark", background_color="default", word_wrap=True)
