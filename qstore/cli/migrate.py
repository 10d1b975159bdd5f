"""The commands `qstore migrate`, which run and check the revisions."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from typing import Annotated, NamedTuple

import typer
from sqlalchemy import Engine, inspect

from qstore import migrate as migrations
from qstore.backends.engines import open_application, open_engine
from qstore.backends.targets import read_target
from qstore.backends.urls import file_name, of_file, of_store
from qstore.cli.output import Json, Place, Prefix, Queue, Schema, naming_of, print_json, with_name
from qstore.discovery import choose_queue, display_target, list_stores, mounted_in, mounts_in
from qstore.errors import FormatError, InvalidInput
from qstore.formats import ACTIVITY, ALL_FORMATS, FORMATS, revisions_by_id
from qstore.naming import NATIVE, SERVER, Naming, default_naming
from qstore.queue_names import ListedStore
from qstore.stores import QUEUES
from qstore.validation import check_choice

migrate = typer.Typer(help="Create, upgrade and check stores.", no_args_is_help=True, rich_markup_mode=None)


class Store(StrEnum):
    """The names of the stores."""

    transport = auto()
    localkv = auto()
    localqueue = auto()
    activity = auto()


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
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
    to: Annotated[str | None, typer.Option(help="Only up to this revision, such as transport.v1.2.")] = None,
) -> None:
    """Upgrade the stores of a place to the newest revision.

    In a directory without named queues, and in a database without stores, this creates all three stores. To add a
    store to others, name it with --store. The file of a queue also gets the activity store; other databases get it
    with --store activity.
    """
    store = _stores_for(to, store)
    for engine, naming, stores, _ in _open_databases(place, store, queue, prefix, schema, make=True, add=to is None):
        is_default = prefix is None and naming == default_naming(engine.name)  # only then are old tables renamed
        migrations.upgrade(engine, naming=None if is_default else naming, stores=stores, to=to)
    _print_revisions(place, store, queue, prefix, schema, json)


@migrate.command()
def downgrade(
    place: Place,
    to: Annotated[str, typer.Option(help="The revision to return to, such as transport.v1.")],
    drop_data: Annotated[bool, typer.Option("--drop-data", help="Also drop tables that have rows.")] = False,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Undo the later revisions of a store, before you return to an earlier release. Its messages and keys stay."""
    store = _stores_for(to, None)
    for engine, naming, *_ in _open_databases(place, store, queue, prefix, schema, write=True):
        migrations.downgrade(engine, naming=naming, to=to, drop_data=drop_data)
    _print_revisions(place, store, queue, prefix, schema, json)


@migrate.command()
def current(
    place: Place,
    store: Stores = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Print the revisions that the version tables contain."""
    _print_revisions(place, store, queue, prefix, schema, json)


@migrate.command()
def check(
    place: Place,
    store: Stores = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """List problems, such as missing triggers, or side tables that differ from the messages. Exit code 1 if any exist.

    This reads all messages.
    """
    wrong = [
        with_name(sentence, naming, names)
        for engine, naming, stores, names in _open_databases(place, store, queue, prefix, schema)
        for sentence in migrations.check(engine, naming=naming, stores=stores)
    ]
    if json:
        print_json(wrong)
    else:
        typer.echo("\n".join(wrong) or "No problems found.")
    raise typer.Exit(1 if wrong else 0)


@migrate.command()
def stamp(
    place: Place,
    store: Stores = None,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Adopt stores that another program created: add what qstore needs, and record their revision."""
    for engine, naming, stores, _ in _open_databases(place, store, queue, prefix, schema, write=True):
        migrations.stamp(engine, naming=naming, stores=stores)
    _print_revisions(place, store, queue, prefix, schema, json)


@migrate.command()
def sql(
    dialect: Annotated[Dialect, typer.Argument(help="The database for which to write the script.")] = Dialect.sqlite,
    store: Stores = None,
    queue: Queue = None,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Print an SQL script that creates the stores.

    The tables have the prefix qstore_, or the one of --prefix. If a SQLite file is to contain only one store, and its
    tables no prefix, choose this store with --store. For a named queue, pass its kind with --store, and --queue.
    """
    naming = naming_of(prefix, schema)
    if queue is not None:
        if len(store or ()) != 1 or not set(store or ()) <= QUEUES.keys():
            raise InvalidInput("--store", f"expected {' or '.join(QUEUES)} as the kind of the queue {queue!r}")
        naming = (naming or SERVER).for_queue(queue)
    typer.echo(migrations.sql(dialect.value, naming=naming, stores=_store_names(store)), nl=False)


def _stores_for(to: str | None, stores: list[Store] | None) -> list[Store] | None:
    """The chosen stores, or else the store of a revision."""
    if to is None or stores:
        return stores
    return [Store(revisions_by_id()[check_choice("to", to, revisions_by_id())].store)]


def _store_names(stores: list[Store] | None) -> list[str] | None:
    return [each.value for each in stores] if stores else None


def _print_revisions(
    place: str, store: list[Store] | None, queue: str | None, prefix: str | None, schema: str | None, json: bool
) -> None:
    noted = set[str]()
    for engine, naming, stores, names in _open_databases(place, store, queue, prefix, schema):
        for revision in migrations.current(engine, naming=naming):
            kind = revision.partition(".")[0]
            if not (store or queue) or kind in (stores or ()):
                noted.add(revision if names.get(kind, kind) == kind else f"{names[kind]}: {revision}")
    if json:
        print_json(sorted(noted))
    else:
        typer.echo("\n".join(sorted(noted)) or "no revision recorded")


class _Part(NamedTuple):
    """The stores of a place that share a database and a naming."""

    engine: Engine
    naming: Naming
    stores: list[str] | None
    """None: those that it can have."""
    names: dict[str, str]
    """The name of each store that exists."""


def _open_databases(
    place: str,
    chosen: list[Store] | None,
    queue: str | None,
    prefix: str | None,
    schema: str | None,
    *,
    write: bool = False,
    make: bool = False,
    add: bool = False,
) -> Iterator[_Part]:
    """Open each database of a place. `add`: --store means the unnamed store too, if there are only named ones."""
    wanted = _store_names(chosen)
    given = naming_of(prefix, schema)
    path = read_target(place)
    is_directory = isinstance(path, str) and (os.path.isdir(path) or path.endswith(os.sep))
    listed = list_stores(place, None if is_directory else given)
    if queue is not None:
        listed = [choose_queue(listed, queue, "--queue")]
        if listed[0].store not in (wanted or FORMATS):
            raise InvalidInput("--queue", f"expected a {' or '.join(wanted or ())}, found a {listed[0].store}")
        wanted, add = [listed[0].store], False
    # The unnamed stores that are meant even if they do not exist.
    further = [store for store in wanted or () if add or all(each.store != store for each in listed)]
    found = [each for each in listed if each.store in (wanted or FORMATS)]
    if not is_directory:
        yield from _in_database(place, given, found, wanted, further, write=write or make, make=make)
        return
    if make:
        os.makedirs(str(path), exist_ok=True)
        if wanted is None and all(each.queue is None for each in found):
            further = list(FORMATS)
        present = {each.store for each in found if each.queue is None}
        found += [ListedStore(NATIVE, None, store, store) for store in further if store in FORMATS.keys() - present]
    beside = [ACTIVITY.store] if ACTIVITY.store in (wanted or ()) else []  # it has no file of its own
    meant = found
    found = [*meant, *(each for each in listed if beside and each.store in QUEUES and each not in meant)]
    if not found:
        supported = ", ".join(map(file_name, QUEUES if beside else wanted or FORMATS))
        raise FormatError("there is no store", found="no file", supported=supported, target=place)
    for each in found:
        with _engine(str(of_store(place, each.store, name=each.queue).database), write=write or make) as engine:
            stores = [each.store] if each in meant else []
            yield _Part(engine, NATIVE, stores + beside if each.store in QUEUES else stores, {each.store: each.name})


def _in_database(
    place: str,
    given: Naming | None,
    found: list[ListedStore],
    wanted: list[str] | None,
    further: list[str],
    *,
    write: bool,
    make: bool,
) -> Iterator[_Part]:
    url = of_file(place)
    if url.get_backend_name() == "sqlite" and not make and not os.path.exists(url.database or ""):
        raise FormatError(
            "there is no database; `qstore migrate upgrade` creates it",
            found="no file",
            supported=", ".join(fmt.marker for fmt in FORMATS.values()),
            target=display_target(place),
        )
    mounts = list(mounts_in(place, given)) or [default_naming(url.get_backend_name())]
    if len(mounts) > 1:
        if not set(further) <= {each.store for each in found}:
            mounted_in(place)  # raises the error that asks for the prefix of the new store
        further = []
    with _engine(place, write=write, native=mounts[0].native) as engine:
        if mounts[0].native:
            yield _Part(engine, NATIVE, wanted, {})
            return
        for naming in dict.fromkeys([*mounts, *(each.naming for each in found)]):
            names = {each.store: each.name for each in found if each.naming == naming}
            if wanted is None:
                stores = _mounted_stores(engine, naming)
            else:
                stores = [store for store in wanted if store in names or (store in further and naming in mounts)]
            if stores or not found:
                yield _Part(engine, naming, stores, names)


def _mounted_stores(engine: Engine, naming: Naming) -> list[str] | None:
    """Return the stores that have tables or a revision in an application's database. None if there are none."""
    tables = inspect(engine).get_table_names(schema=naming.schema)
    revisions = {revision.partition(".")[0] for revision in migrations.current(engine, naming=naming)}
    return [
        store
        for store, fmt in ALL_FORMATS.items()
        if store in revisions or any(naming.name(store, table) in tables for table in fmt.tables)
    ] or None


@contextmanager
def _engine(place: str, *, write: bool, native: bool = True) -> Iterator[Engine]:
    engine = open_application(place) if write and not native else open_engine(place, read_only=not write)
    try:
        yield engine
    finally:
        engine.dispose()
