"""The command `qstore demo`."""

from __future__ import annotations

import tempfile
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress
from rich.syntax import Syntax
from rich.table import Table

from qstore import demo as demonstration
from qstore.backends.targets import read_file_name


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(demo)


def demo(
    directory: Annotated[
        Path | None,
        typer.Option("--dir", help="Keep the files in this directory. It must not contain stores.", metavar="DIR"),
    ] = None,
) -> None:
    """Show how an application uses qstore. Then kill a worker while it works, and check that nothing is lost."""
    console = Console()
    place = (
        nullcontext(read_file_name(directory, "dir"))
        if directory
        else tempfile.TemporaryDirectory(prefix="qstore-demo-")
    )
    with place as path:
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
