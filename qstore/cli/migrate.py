"""The commands `qstore migrate`, which run and check the revisions."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from typing import Annotated

import typer
from sqlalchemy import Engine, inspect

from qstore import migrate as migrations
from qstore.backends.engines import open_application, open_engine
from qstore.backends.targets import read_target
from qstore.backends.urls import of_file, of_store
from qstore.cli.output import Json, Place, Prefix, Schema, naming_of, print_json
from qstore.discovery import display_target, mounted_in
from qstore.errors import FormatError
from qstore.formats import FORMATS, revisions_by_id
from qstore.naming import NATIVE, Naming, default_naming
from qstore.validation import check_choice

migrate = typer.Typer(help="Create, upgrade and check stores.", no_args_is_help=True, rich_markup_mode=None)


class Store(StrEnum):
    """The names of the stores."""

    transport = auto()
    localkv = auto()
    localqueue = auto()


class Dialect(StrEnum):
    """The SQL dialects for which `sql` can print a script."""

    sqlite = "sqlite"
    postgresql = "postgresql"


Stores = Annotated[list[Store] | None, typer.Option("--store", help="Only this store. You can repeat the option.")]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.add_typer(migrate, name="migrate")


@migrate.command()
def upgrade(
    place: Place,
    store: Stores = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
    to: Annotated[str | None, typer.Option(help="Only up to this revision, such as transport.v1.2.")] = None,
) -> None:
    """Upgrade the stores of a place to the newest revision.

    In a directory, and in a database without stores, this creates all three stores. To add a store to a database that
    has others, name it with --store.
    """
    store = _stores_for(to, store)
    for engine, naming, stores in _open_databases(place, store, prefix, schema, make=True):
        is_default = prefix is None and naming == default_naming(engine.name)  # only then are old tables renamed
        migrations.upgrade(engine, naming=None if is_default else naming, stores=stores, to=to)
    _print_revisions(place, store, prefix, schema, json)


@migrate.command()
def downgrade(
    place: Place,
    to: Annotated[str, typer.Option(help="The revision to return to, such as transport.v1.")],
    drop_data: Annotated[bool, typer.Option("--drop-data", help="Also drop tables that have rows.")] = False,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Undo the later revisions of a store, before you return to an earlier release. Its messages and keys stay."""
    store = _stores_for(to, None)
    for engine, naming, _ in _open_databases(place, store, prefix, schema, write=True):
        migrations.downgrade(engine, naming=naming, to=to, drop_data=drop_data)
    _print_revisions(place, store, prefix, schema, json)


@migrate.command()
def current(
    place: Place, store: Stores = None, json: Json = False, prefix: Prefix = None, schema: Schema = None
) -> None:
    """Print the revisions that the version tables contain."""
    _print_revisions(place, store, prefix, schema, json)


@migrate.command()
def check(place: Place, store: Stores = None, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """List problems, such as missing triggers, or side tables that differ from the messages. Exit code 1 if any exist.

    This reads all messages.
    """
    wrong = [
        sentence
        for engine, naming, stores in _open_databases(place, store, prefix, schema)
        for sentence in migrations.check(engine, naming=naming, stores=stores)
    ]
    if json:
        print_json(wrong)
    else:
        typer.echo("\n".join(wrong) or "No problems found.")
    raise typer.Exit(1 if wrong else 0)


@migrate.command()
def stamp(place: Place, store: Stores = None, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """Adopt stores that another program created: add what qstore needs, and record their revision."""
    for engine, naming, stores in _open_databases(place, store, prefix, schema, write=True):
        migrations.stamp(engine, naming=naming, stores=stores)
    _print_revisions(place, store, prefix, schema, json)


@migrate.command()
def sql(
    dialect: Annotated[Dialect, typer.Argument(help="The database for which to write the script.")] = Dialect.sqlite,
    store: Stores = None,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Print an SQL script that creates the stores.

    The tables have the prefix qstore_, or the one of --prefix. If a SQLite file is to contain only one store, and its
    tables no prefix, choose this store with --store.
    """
    naming = naming_of(prefix, schema)
    typer.echo(migrations.sql(dialect.value, naming=naming, stores=_store_names(store)), nl=False)


def _stores_for(to: str | None, stores: list[Store] | None) -> list[Store] | None:
    """The chosen stores, or else the store of a revision."""
    if to is None or stores:
        return stores
    return [Store(revisions_by_id()[check_choice("to", to, revisions_by_id())].store)]


def _store_names(stores: list[Store] | None) -> list[str] | None:
    return [each.value for each in stores] if stores else None


def _print_revisions(place: str, store: list[Store] | None, prefix: str | None, schema: str | None, json: bool) -> None:
    noted = {
        revision
        for engine, naming, _ in _open_databases(place, store, prefix, schema)
        for revision in migrations.current(engine, naming=naming)
        if not store or revision.partition(".")[0] in store
    }
    if json:
        print_json(sorted(noted))
    else:
        typer.echo("\n".join(sorted(noted)) or "no revision recorded")


def _open_databases(
    place: str,
    chosen: list[Store] | None,
    prefix: str | None,
    schema: str | None,
    *,
    write: bool = False,
    make: bool = False,
) -> Iterator[tuple[Engine, Naming, list[str] | None]]:
    """Open each database of a place. Yields its engine, its table names and its stores (None: those it can have)."""
    wanted = _store_names(chosen)
    given = naming_of(prefix, schema)
    path = read_target(place)
    if isinstance(path, str) and (os.path.isdir(path) or path.endswith(os.sep)):
        if make:
            os.makedirs(path, exist_ok=True)
        files = {store: str(of_store(place, store).database) for store in wanted or FORMATS}
        found = [store for store, path in files.items() if make or os.path.exists(path)]
        if not found:
            raise FormatError(
                "there is no store",
                found="no file",
                supported=", ".join(map(os.path.basename, files.values())),
                target=place,
            )
        for store in found:
            with _engine(files[store], write=write or make) as engine:
                yield engine, NATIVE, [store]
        return
    url = of_file(place)
    if url.get_backend_name() == "sqlite" and not make and not os.path.exists(url.database or ""):
        raise FormatError(
            "there is no database; `qstore migrate upgrade` creates it",
            found="no file",
            supported=", ".join(fmt.marker for fmt in FORMATS.values()),
            target=display_target(place),
        )
    naming = given or mounted_in(place) or default_naming(url.get_backend_name())
    with _engine(place, write=write or make, native=naming.native) as engine:
        yield engine, naming, wanted or _mounted_stores(engine, naming)


def _mounted_stores(engine: Engine, naming: Naming) -> list[str] | None:
    """Return the stores that have tables or a revision in an application's database. None if there are none."""
    if naming.native:
        return None
    tables = inspect(engine).get_table_names(schema=naming.schema)
    revisions = {revision.partition(".")[0] for revision in migrations.current(engine, naming=naming)}
    return [
        store
        for store, fmt in FORMATS.items()
        if store in revisions or any(naming.name(store, table) in tables for table in fmt.tables)
    ] or None


@contextmanager
def _engine(place: str, *, write: bool, native: bool = True) -> Iterator[Engine]:
    engine = open_application(place) if write and not native else open_engine(place, read_only=not write)
    try:
        yield engine
    finally:
        engine.dispose()
