"""Commands that copy, export, import and repair stores."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Annotated, TypeVar

import typer
from rich.console import Console
from rich.progress import track

from qstore import migrate, transfer
from qstore.cli.output import Json, Place, Prefix, Schema, naming_of, print_json
from qstore.discovery import open_stores
from qstore.errors import InvalidInput

T = TypeVar("T")

_EMPTY = "A file, a data directory or a database URL. Its stores must have no rows."
Target = Annotated[str, typer.Argument(help=_EMPTY, metavar="TARGET")]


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
) -> None:
    """Copy stores between SQLite and PostgreSQL, and compare them.

    Stop the processes that write to the source first. Ids, order, leases, attempts and expiries do not change. If the
    copy is interrupted, run the same command again. --prefix and --schema choose tables of the source.
    """
    rows = transfer.copy(source, target, naming=naming_of(prefix, schema), track=_progress_bar)
    _print(rows, json, "copied and compared")


def repair(place: Place, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """Rebuild the side tables with which the stores find the next message. Print what was repaired."""
    naming = naming_of(prefix, schema)
    with ExitStack() as closing:
        for found in open_stores(place, closing, read_only=False, field="target", naming=naming):
            done = migrate.repair(found.engine, naming=found.naming, stores=(found.store,))
            if json:
                print_json({"store": found.store, "repaired": list(done)})
                continue
            for line in done or (f"{found.store}: nothing to repair",):
                typer.echo(line)


def export(
    place: Place,
    file: Annotated[str, typer.Argument(help="The file to write.", metavar="FILE")],
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace an earlier export.")] = False,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Write all rows of the stores to a new file of JSON lines.

    Other processes can go on using the stores. The file appears when it is complete.
    """
    if not overwrite and os.path.lexists(file):
        raise InvalidInput("FILE", f"{file} exists. To replace an earlier export, add --overwrite")
    rows = transfer.export(place, file, overwrite=overwrite, naming=naming_of(prefix, schema), track=_progress_bar)
    _print(rows, json, f"exported to {file}")


def import_(
    file: Annotated[str, typer.Argument(help="A file that `qstore export` has written.", metavar="FILE")],
    target: Target,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Create stores from an exported file. If the import is interrupted, run the same command again."""
    rows = transfer.import_(file, target, naming=naming_of(prefix, schema), track=_progress_bar)
    _print(rows, json, "imported and compared")


def _progress_bar(rows: Iterable[T], total: int) -> Iterable[T]:
    console = Console(stderr=True)
    return track(rows, "", total, console=console) if console.is_terminal else rows


def _print(rows: dict[str, int], json: bool, what: str) -> None:
    if json:
        print_json(rows)
        return
    for store, count in rows.items():
        typer.echo(f"{store}: {count:,} rows {what}")
