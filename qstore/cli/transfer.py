"""Commands that copy, export, import and repair stores."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Annotated, TypeVar

import typer
from rich.console import Console
from rich.progress import track

from qstore import migrate, transfer
from qstore.cli.input import stdin
from qstore.cli.output import Json, Place, Prefix, Queue, Schema, echo, naming_of, print_json, stdout
from qstore.discovery import choose_queue, open_stores
from qstore.errors import InvalidInput, QstoreError

T = TypeVar("T")

_EMPTY = "A file, a data directory or a database URL. Its stores must have no rows."


def _not_a_pipe(target: str) -> str:
    if target == "-":
        raise InvalidInput("TARGET", "expected a file, a data directory or a URL, found -. For a pipe, use export")
    return target


Target = Annotated[str, typer.Argument(help=_EMPTY, metavar="TARGET", callback=_not_a_pipe)]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command()(copy)
    app.command()(repair)
    app.command()(export)
    app.command("import")(import_)


def copy(
    source: Annotated[str, typer.Argument(help="A file, a data directory or a database URL.", metavar="SOURCE")],
    target: Target,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
    queue: Queue = None,
) -> None:
    """Copy stores between SQLite and PostgreSQL, and compare them.

    Stop the processes that write to the source first. Ids, order, leases, attempts and expiries do not change. If the
    copy is interrupted, run the same command again. --prefix and --schema choose tables of the source.
    """
    rows = transfer.copy(source, target, naming=naming_of(prefix, schema), queue=queue, track=_progress_bar, warn=_warn)
    _print(rows, json, "copied and compared")


def repair(place: Place, queue: Queue = None, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """Rebuild the side tables with which the stores find the next message. Print what was repaired."""
    naming = naming_of(prefix, schema)
    with ExitStack() as closing:
        stores = open_stores(place, closing, read_only=False, field="target", naming=naming)
        for found in stores if queue is None else [choose_queue(stores, queue, "--queue")]:
            done = migrate.make_repairs(found.engine, found.naming, (found.store,))
            if json:
                print_json({"store": found.store, **found.label, "repaired": list(map(str, done))})
                continue
            for line in [each.with_name({found.store: found.name}) for each in done] or [
                f"{found.name}: nothing to repair"
            ]:
                echo(line)


def export(
    place: Place,
    file: Annotated[str, typer.Argument(help="The file to write. Pass - to write to stdout.", metavar="FILE")],
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace an earlier export.")] = False,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
    queue: Queue = None,
) -> None:
    """Write all rows of the stores to a new file of JSON lines.

    Other processes can go on using the stores. The file appears when it is complete. If its name ends with .gz, it
    is compressed.
    """
    naming, is_stdout = naming_of(prefix, schema), file in ("-", "/dev/stdout", "/dev/fd/1")
    with ExitStack() as closing:
        output: str | IO[bytes] = file
        if is_stdout:
            output = stdout()
        elif Path(file).is_fifo():
            output = closing.enter_context(open(file, "wb", buffering=0))
        elif os.path.isdir(file):
            example = os.path.join(file, "backup.jsonl")
            raise InvalidInput("FILE", f"expected the name of a file, found the directory {file}. Try {example}")
        elif not overwrite and os.path.lexists(file):
            raise InvalidInput("FILE", f"{file} exists. To replace an earlier export, add --overwrite")
        # A progress bar would be drawn between the rows in a terminal.
        bar = (lambda rows, _: rows) if is_stdout and stdout().isatty() else _progress_bar
        try:
            rows = transfer.export(
                place, output, overwrite=overwrite, naming=naming, queue=queue, track=bar, warn=_warn
            )
        except BrokenPipeError as error:
            raise QstoreError("the export is incomplete, because the reader has closed the pipe") from error
    _print(rows, json, f"exported to {'stdout' if is_stdout else file}", err=is_stdout)


def import_(
    file: Annotated[
        str, typer.Argument(help="A file that `qstore export` has written, or - for stdin.", metavar="FILE")
    ],
    target: Target,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
    queue: Queue = None,
) -> None:
    """Create stores from an exported file. If the import is interrupted, run the same command again."""
    given = stdin("FILE") if file == "-" else file
    rows = transfer.import_(
        given, target, naming=naming_of(prefix, schema), queue=queue, track=_progress_bar, warn=_warn
    )
    _print(rows, json, "imported and compared")


def _progress_bar(rows: Iterable[T], total: int) -> Iterable[T]:
    console = Console(stderr=True)
    return track(rows, "", total, console=console) if console.is_terminal else rows


def _warn(sentence: str) -> None:
    echo(sentence, err=True)


def _print(rows: dict[str, int], json: bool, what: str, *, err: bool = False) -> None:
    if json:
        print_json(rows, err=err)
        return
    for store, count in rows.items():
        echo(f"{store}: {count:,} row{'' if count == 1 else 's'} {what}", err=err)
