"""The command `qstore views`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer
from sqlalchemy import Connection

from qstore.backends.backend import backend_of
from qstore.backends.binds import reading
from qstore.backends.database.errors import translating_errors
from qstore.cli.output import Prefix, Schema, naming_of, stdout
from qstore.cli.reading import viewing
from qstore.discovery.search import display_target, urls_at
from qstore.errors import InvalidInput
from qstore.explore import engine as view_engine
from qstore.explore.stored_views import create_script, drop_script

OnePlace = Annotated[str, typer.Argument(help="A file or a database URL.", metavar="PLACE")]


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(views)


def views(
    place: OnePlace,
    drop: Annotated[bool, typer.Option("--drop", help="Print a script that only removes the views.")] = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Print a script that stores the SQL views for other tools.

    Pass the script to psql, sqlite3 or mysql. This command itself writes nothing. The views, such as qstore_calls_view,
    cover the queues that exist now, so run a new script after you have added a queue. With --schema, the views are
    stored in that schema.

    Before you remove a queue or downgrade a store, run the script of --drop.

    \b
    Example:
      qstore views shop.sqlite | sqlite3 -bail shop.sqlite
    """  # noqa: D301  click does not wrap the paragraph after \b
    naming_of(prefix, schema)  # refuses invalid names
    with _connected(place) as connection:
        if schema is not None and backend_of(connection).has_write_lock:
            raise InvalidInput("schema", "expected no schema on SQLite")
        if drop:  # this also works if no store is left
            script = drop_script(connection, schema)
        else:
            with viewing(place, None, prefix, schema) as view:
                script = create_script(connection, view.definitions(), schema)
    stdout().write(f"{script}\n".encode())


@contextmanager
def _connected(place: str) -> Iterator[Connection]:
    """Yield a read-only connection to the only database of a place."""
    urls = urls_at(place)
    if len(urls) != 1:
        found = f"{len(urls)} in {display_target(place)}"
        raise InvalidInput("place", f"expected one database, found {found}: name one file that exists, or a URL")
    engine = view_engine.create(urls[0])
    try:
        with translating_errors(engine), reading(engine) as connection:
            yield connection
    finally:
        engine.dispose()
