"""The commands `qstore migrate`, which run and check the revisions."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum, auto
from typing import Annotated

import typer
from sqlalchemy import Engine

from qstore import migrate as migrations
from qstore.backends.binds import reading
from qstore.backends.database.errors import display_name, translating_errors
from qstore.backends.database.inspection import inspect_store
from qstore.backends.files import marker_of
from qstore.backends.urls import is_directory
from qstore.cli.databases import Options, open_databases
from qstore.cli.output import Json, Place, Prefix, Queue, Schema, naming_of, print_json
from qstore.common.validation import check_choice
from qstore.discovery.search import list_stores
from qstore.errors import FormatError, InvalidInput
from qstore.formats import ALL_FORMATS, formats_of, revisions_by_id
from qstore.formats.naming import SERVER, Naming, default_naming
from qstore.repository.open_store import upgrade_activity
from qstore.stores import QUEUES

migrate = typer.Typer(help="Create, upgrade and check stores.", no_args_is_help=True, rich_markup_mode=None)


class Store(StrEnum):
    """The names of the stores."""

    transport = auto()
    localkv = auto()
    localqueue = auto()
    activity = auto()


class Dialect(StrEnum):
    """The SQL dialects for which `sql` can print a script."""

    sqlite = auto()
    postgresql = auto()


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
    to: Annotated[
        str | None,
        typer.Option(
            help="Upgrade only this revision's kind of store, and only up to it. Only localkv.v2 changes a format.",
            metavar="REVISION",
        ),
    ] = None,
) -> None:
    """Create stores, or upgrade them to the newest revision.

    In a directory without named queues, and in a database without stores, this creates a transport, a localkv and a
    localqueue. Elsewhere, it only upgrades the stores that exist. To add a store there, name it with --store. The file
    of a queue also gets the activity store. Other databases get it with --store activity.

    A store keeps its format, unless --to names a later one: --to localkv.v2. The command prints the revisions that are
    recorded afterwards.
    """
    options = Options(place, _stores_for(to, store), queue, prefix, schema)
    if to is not None and not store and queue is None:
        _refuse_unnamed_queue(options, revisions_by_id()[to].store)
    for engine, naming, stores, _ in open_databases(options, make=True, add=to is None):
        is_default = prefix is None and naming == default_naming(engine.name)  # only then are old tables renamed
        with _reporting_format(engine, naming, to, json):
            migrations.upgrade(engine, naming=None if is_default else naming, stores=stores, to=to)
        if not (store or queue or to or naming.native):
            upgrade_activity(engine, naming)
    _print_revisions(options, json)


@migrate.command()
def downgrade(
    place: Place,
    to: Annotated[
        str, typer.Option(help="The revision to return to, such as activity.v1 or localkv.v1.", metavar="REVISION")
    ],
    drop_data: Annotated[
        bool, typer.Option("--drop-data", help="Also drop tables that have rows, even if unfinished calls need them.")
    ] = False,
    queue: Queue = None,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Undo the later revisions of one kind of store.

    Run this with the new release, before you install an earlier one. Messages and keys stay. If your own Alembic
    revisions have created the store, use `alembic downgrade` instead. If create_all has, first run `qstore migrate
    upgrade`.

    Without --drop-data, --to activity.v1 is refused while calls have steps or are parked, or while ended calls or
    signals are kept. Stop the workers and senders first. --to localkv.v1 deletes the versions of the keys.
    """
    options = Options(place, _stores_for(to, None), queue, prefix, schema)
    for engine, naming, *_ in open_databases(options, write=True):
        with _reporting_format(engine, naming, to, json):
            migrations.downgrade(engine, naming=naming, to=to, drop_data=drop_data)
    _print_revisions(options, json)


def _with_usual_options(run: Callable[[Options, bool], None]) -> None:
    """Register a function as a command that has only the options which choose stores, and --json."""

    @migrate.command(run.__name__, help=run.__doc__)
    def command(
        place: Place,
        store: Stores = None,
        queue: Queue = None,
        json: Json = False,
        prefix: Prefix = None,
        schema: Schema = None,
    ) -> None:
        run(Options(place, _store_names(store), queue, prefix, schema), json)


@_with_usual_options
def current(options: Options, json: bool) -> None:
    """Print the revision of each store, and the marker of its format.

    If your own Alembic revisions or create_all have created a store, its tables tell the revision. With --json, the
    command prints only the revisions.
    """
    markers = {}
    for engine, naming, stores, names in open_databases(options):
        with translating_errors(engine), reading(engine) as connection:
            chosen = stores if options.stores or options.queue else None  # the file of a queue also has its activity
            for kind in chosen or ALL_FORMATS:
                with suppress(FormatError):  # a native file has one store, and the others do not recognize its tables
                    state = inspect_store(connection, naming, kind)
                    if state.tables - {"meta"}:
                        markers[_with_name(state.revision or state.revision_of_tables, names)] = state.format.marker
    if json:
        print_json(sorted(markers))
    else:
        lines = [f"{revision} (marker {markers[revision]})" for revision in sorted(markers)]
        typer.echo("\n".join(lines) or "no store found")


@_with_usual_options
def check(options: Options, json: bool) -> None:
    """List what is missing or inconsistent in the stores.

    The command looks for missing tables, indexes and triggers. It also reads all messages, and compares them with the
    side tables, with which a store finds its next message. `qstore repair` corrects both.

    On PostgreSQL, it also reports columns with a wrong type or collation, or without their sequence. On MySQL, it
    reports keys whose collation ignores case. `qstore repair` does not convert these columns.

    Exit code 1 if there is a problem.
    """
    wrong = [
        fault.with_name(names)
        for engine, naming, stores, names in open_databases(options)
        for fault in migrations.list_faults(engine, naming, stores)
    ]
    if json:
        print_json(wrong)
    else:
        typer.echo("\n".join(wrong) or "No problems found.")
    raise typer.Exit(1 if wrong else 0)


@_with_usual_options
def stamp(options: Options, json: bool) -> None:
    """Adopt stores that another program has created.

    The command adds the tables that qstore needs, and records the newest revision. It refuses a store that lacks a
    table of its format.
    """
    for engine, naming, stores, _ in open_databases(options, write=True):
        migrations.stamp(engine, naming=naming, stores=stores)
    _print_revisions(options, json)


@migrate.command()
def sql(
    dialect: Annotated[
        Dialect, typer.Argument(help="The database for which to write the script.", metavar="DIALECT")
    ] = Dialect.sqlite,
    store: Stores = None,
    queue: Annotated[str | None, typer.Option(help="Create the queue with this name.", metavar="NAME")] = None,
    prefix: Annotated[str | None, typer.Option(help="The prefix of the tables.", metavar="TEXT")] = None,
    schema: Annotated[str | None, typer.Option(help="The schema of the tables on a server.", metavar="NAME")] = None,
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


def _stores_for(to: str | None, stores: list[Store] | None) -> list[str] | None:
    """Return the stores that --store names, or else the store to which the revision `to` belongs."""
    if to is None or stores:
        return _store_names(stores)
    return [revisions_by_id()[check_choice("to", to, revisions_by_id())].store]


def _refuse_unnamed_queue(options: Options, kind: str) -> None:
    """Raise InvalidInput if --to without --store would create a queue without a name beside named queues."""
    given = None if is_directory(options.place) else naming_of(options.prefix, options.schema)
    listed = list_stores(options.place, given) if kind in QUEUES else []
    if any(listed_store.queue for listed_store in listed) and all(
        listed_store.store != kind for listed_store in listed
    ):
        found = ", ".join(listed_store.name for listed_store in listed)
        raise InvalidInput(
            "--to", f"expected a {kind} to upgrade, found only {found}. To add one without a name, pass --store {kind}"
        )


@contextmanager
def _reporting_format(engine: Engine, naming: Naming, to: str | None, json: bool) -> Iterator[None]:
    """After the block, print whether the migration to the revision `to` has changed the format of its store."""
    if to is None or len(formats_of(store := revisions_by_id()[to].store)) == 1:
        yield
        return
    before = marker_of(engine, naming, store)
    yield
    after = marker_of(engine, naming, store)
    if before != after and (before or after != ALL_FORMATS[store].marker):
        done = f"converted the {store} from {before} to {after}" if before else f"created the {store} as {after}"
        typer.echo(f"{display_name(engine)}: {done}", err=json)


def _store_names(stores: list[Store] | None) -> list[str] | None:
    return [choice.value for choice in stores] if stores else None


def _print_revisions(options: Options, json: bool) -> None:
    noted = set[str]()
    for engine, naming, stores, names in open_databases(options):
        for revision in migrations.current(engine, naming=naming):
            kind = revision.partition(".")[0]
            if not (options.stores or options.queue) or kind in (stores or ()):
                noted.add(_with_name(revision, names))
    if json:
        print_json(sorted(noted))
    else:
        typer.echo("\n".join(sorted(noted)) or "no revision recorded")


def _with_name(revision: str, names: dict[str, str]) -> str:
    """Put the name of its store before a revision, unless that name is the kind of the store."""
    kind = revision.partition(".")[0]
    return revision if names.get(kind, kind) == kind else f"{names[kind]}: {revision}"
