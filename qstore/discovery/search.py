"""Searches files, directories and databases for stores."""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from sqlalchemy import URL, Connection, Engine, inspect, text

from qstore.backends.binds import Bind, engine_of, reading
from qstore.backends.database.dialect import has_one_writer
from qstore.backends.database.errors import display_name, translating_errors
from qstore.backends.database.inspection import inspect_store
from qstore.backends.engines import open_application, open_engine
from qstore.backends.sqlite.host_transaction import is_in_transaction
from qstore.backends.targets import read_target
from qstore.backends.urls import Target, is_directory, of_file, of_store
from qstore.common.passwords import without_passwords
from qstore.discovery.location import StoreLocation, with_unique_names
from qstore.errors import FormatError, InvalidInput, QstoreError
from qstore.formats import FORMATS
from qstore.formats.naming import MYSQL, NATIVE, SERVER, Naming
from qstore.mounting.queue_names import (
    ListedStore,
    mounts_of,
    naming_of_queue,
    store_of_file,
    stores_in_files,
    stores_in_tables,
)
from qstore.stores import QUEUES

_ON_POSTGRESQL = text("""
    SELECT nspname::text, array_agg(relname::text) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'r' AND relname ~ :pattern AND (CAST(:schema AS text) IS NOT NULL OR NOT pg_table_is_visible(c.oid))
    GROUP BY nspname ORDER BY nspname::text <> :schema, nspname
""")

_ON_MYSQL = text("""
    SELECT table_schema, table_name FROM information_schema.tables
    WHERE table_name REGEXP :pattern AND (:schema IS NOT NULL OR table_schema <> database())
    ORDER BY table_schema <> :schema, table_schema
""")

_BY_SCHEMA = {"postgresql": _ON_POSTGRESQL, **dict.fromkeys(MYSQL, _ON_MYSQL)}
"""Lists schemas with one or all of their stores' tables, `:schema` first. Without it, the default ones are skipped."""

SHOWN_SCHEMAS = 5


def urls_at(target: Target) -> list[URL]:
    """Return the URLs of the databases of a target. Files that do not exist are left out."""
    urls = [of_file(target)]
    if is_directory(target):
        urls = [*(of_store(target, store) for store in FORMATS), *_named_files(str(read_target(target)))]
    # A directory can have been created since the check above, by a copy to the same target.
    return [url for url in urls if url.get_backend_name() != "sqlite" or _is_file(url.database or "")]


def _named_files(directory: str) -> list[URL]:
    named = [name for name in sorted(os.listdir(directory)) if (found := store_of_file(name)) and found[1]]
    return [of_file(os.path.join(os.path.abspath(directory), name)) for name in named]


def _is_file(path: str) -> bool:
    return os.path.exists(path) and not os.path.isdir(path)


def open_stores(
    target: Target,
    closing: ExitStack,
    *,
    read_only: bool = True,
    field: str = "source",
    naming: Naming | None = None,
) -> list[StoreLocation]:
    """Open all stores of a target, in files of their own or mounted. InvalidInput if there are none."""
    locations = stores_at(target, closing, read_only=read_only, naming=naming)
    if not locations:
        advice = advice_on_schemas(target, naming)
        raise InvalidInput(field, f"expected a place with stores, found none in {display_target(target)}{advice}")
    return locations


def stores_at(
    target: Target, closing: ExitStack, *, read_only: bool, naming: Naming | None = None
) -> list[StoreLocation]:
    """Open the stores of a target, which may have none yet."""
    opened = []
    for url in urls_at(target):
        engine = open_engine(url, read_only=True)  # opening for writing would change another application's file
        closing.callback(engine.dispose)
        locations, refusals = _search_database(engine, naming)
        if refusals and not locations:
            raise _no_store_error(naming, refusals, display_name(engine))
        if locations and not read_only:
            engine = open_engine(url) if locations[0].naming.native else open_application(url)
            closing.callback(engine.dispose)
        opened += [replace(location, bind=engine) for location in locations]
    return with_unique_names(opened)


def display_target(target: Target) -> str:
    """Return a target as text for messages, without its password."""
    try:
        url = of_file(target)
    except QstoreError:
        return "the target"  # qstore cannot find the password in an invalid URL, so it shows no part
    return url.database or "" if url.get_backend_name() == "sqlite" else without_passwords(url)


def find_stores(bind: Bind, naming: Naming | None = None) -> list[StoreLocation]:
    """Find the stores in a database. FormatError if there are none.

    Without a naming, this finds the mounted stores of all prefixes, or the native store of a file. With a naming, it
    finds the stores and the named queues of this mount.
    """
    locations, refusals = _search_database(bind, naming)
    if not locations:
        raise _no_store_error(naming, refusals, display_name(engine_of(bind, naming)), _other_schemas(bind, naming))
    return locations


def advice_on_schemas(target: Target, naming: Naming | None) -> str:
    """Return a sentence for an error about a missing store that names the schemas with other stores, if any."""
    if is_directory(target) or (url := of_file(target)).get_backend_name() == "sqlite":
        return ""
    engine = open_engine(url, read_only=True)
    try:
        return _other_schemas(engine, naming)
    finally:
        engine.dispose()


def _other_schemas(bind: Bind, naming: Naming | None) -> str:
    engine = engine_of(bind, naming)
    if has_one_writer(engine.dialect):
        return ""
    values = {"pattern": f"({'|'.join(FORMATS)})_", "schema": naming.schema if naming else None}
    with translating_errors(engine), reading(bind, naming) as connection:
        rows = connection.execute(_BY_SCHEMA[engine.name], values).all()
    by_schema: dict[str | None, list[str]] = {}
    for schema, listed in rows:
        by_schema.setdefault(schema, []).extend([listed] if isinstance(listed, str) else listed)
    mounts = {schema: [mount.prefix for mount in mounts_of(tables)] for schema, tables in by_schema.items()}
    if naming is not None and naming.prefix in mounts.get(naming.schema, ()):  # qstore has searched this mount
        del mounts[naming.schema]
    prefixes = {schema: found[0] for schema, found in mounts.items() if found}
    if not prefixes:
        return ""
    schema, prefix = next(iter(prefixes.items()))
    names = ", ".join(map(repr, list(prefixes)[:SHOWN_SCHEMAS])) + (", …" if len(prefixes) > SHOWN_SCHEMAS else "")
    return (
        f". There are stores in the schema{'s' if len(prefixes) > 1 else ''} {names}. Pass naming=Naming({prefix!r},"
        f" schema={schema!r}), or on the command line {'' if prefix == SERVER.prefix else f'--prefix {prefix} '}"
        f"--schema {schema}"
    )


def _search_database(bind: Bind, naming: Naming | None) -> tuple[list[StoreLocation], list[FormatError]]:
    """Return the stores in a database. If there are none, also return why the database is not a native store."""
    engine = engine_of(bind, naming)
    has_one_writer(engine.dialect)  # refuses other databases
    target = display_name(engine)
    refusals: list[FormatError] = []
    with translating_errors(target), _reading_one_snapshot(bind, naming) as connection:
        locations = [] if naming is not None and naming.native else list(_mounted_stores(bind, connection, naming))
        if not locations and (naming is None or naming.native):
            locations = list(_native_store(bind, connection, naming or NATIVE, refusals))
    return (with_unique_names(locations), []) if locations else ([], refusals)


@contextmanager
def _reading_one_snapshot(bind: Bind, naming: Naming | None) -> Iterator[Connection]:
    """As `reading`. On an engine of SQLite, use a transaction, because another process can be creating the store."""
    with reading(bind, naming) as connection, ExitStack() as ending:
        if isinstance(bind, Engine) and has_one_writer(bind.dialect):
            connection.begin()  # with turso or a BEGIN recipe, this sends BEGIN
            if not is_in_transaction(connection):
                connection.exec_driver_sql("BEGIN")
                ending.callback(_roll_back, connection)
        yield connection


def _roll_back(connection: Connection) -> None:
    """End a transaction also in autocommit mode, where `rollback()` may do nothing. An error can have ended it."""
    if not connection.invalidated and is_in_transaction(connection):
        connection.exec_driver_sql("ROLLBACK")


def _mounted_stores(bind: Bind, connection: Connection, given: Naming | None) -> Iterator[StoreLocation]:
    options = connection.get_execution_options()
    tables = inspect(connection).get_table_names(schema=(given or SERVER).translated(options).schema)
    for mounted, queues in mounts_of(tables, given).items():
        for queue in (None, *queues):
            naming = naming_of_queue(mounted.translated(options), queue)
            for store in QUEUES if queue else FORMATS:
                if _exists(connection, naming, store):
                    yield StoreLocation(bind, naming, store, queue)


def _native_store(
    bind: Bind, connection: Connection, naming: Naming, refusals: list[FormatError]
) -> Iterator[StoreLocation]:
    named_after, queue = store_of_file(display_name(connection.engine)) or (None, None)
    for store in FORMATS:
        try:
            if _exists(connection, naming, store):
                yield StoreLocation(bind, naming, store, queue if store == named_after else None)
        except FormatError as error:
            refusals.append(error)  # expected for all stores but one, because a native file contains only one


def _exists(connection: Connection, naming: Naming, store: str) -> bool:
    state = inspect_store(connection, naming, store)
    return state.exists and state.tables != {"meta"}


def mounts_in(target: Target, naming: Naming | None = None) -> dict[Naming, list[str]]:
    """Return the mounts in an application's database, or the given one, each with the names of its queues.

    This reads only the names of the tables. A data directory and a native file have no mounts.
    """
    return mounts_of(_table_names(target, naming), naming)


def list_stores(target: Target, naming: Naming | None = None) -> list[ListedStore]:
    """List the stores of a target by the names of its tables or files. A damaged store does not make this fail."""
    mounted = stores_in_tables(_table_names(target, naming), naming)
    if mounted or naming is not None:
        return mounted
    return stores_in_files(url.database or "" for url in urls_at(target) if url.get_backend_name() == "sqlite")


def _table_names(target: Target, naming: Naming | None) -> list[str]:
    for url in () if is_directory(target) else urls_at(target):
        engine = open_engine(url, read_only=True)
        try:
            with translating_errors(engine), engine.connect() as connection:
                return inspect(connection).get_table_names(schema=naming.schema if naming else None)
        finally:
            engine.dispose()
    return []


def mounted_in(target: Target) -> Naming | None:
    """Return the naming of the only mount in an application's database. None for native files or no stores."""
    return only_mount(mounts_in(target), display_target(target))


def only_mount(mounts: Iterable[Naming], target: str) -> Naming | None:
    """Return the only naming in `mounts`, or None if it is empty. InvalidInput if there are several."""
    mounted = list(dict.fromkeys(mounts))
    if len(mounted) > 1:
        raise InvalidInput(
            "naming",
            f"expected one prefix, found stores with the prefixes {', '.join(repr(mount.prefix) for mount in mounted)}"
            f" in {target}: pass naming=Naming(prefix), or --prefix on the command line,"
            " if the command has this option",
        )
    return mounted[0] if mounted else None


def _no_store_error(naming: Naming | None, refusals: list[FormatError], target: str, advice: str = "") -> FormatError:
    stem = os.path.splitext(os.path.basename(target))[0].rpartition(".")[2]
    for store, refusal in zip(FORMATS, refusals, strict=False):
        if store == stem and len(refusals) == len(FORMATS):
            return refusal
    if refusals and not advice:
        return refusals[0]
    mounted = "" if naming is None or naming.native else f" with the prefix {naming.prefix!r}"
    if naming is not None and naming.schema is not None:
        mounted += f" in the schema {naming.schema!r}"
    return FormatError(
        f"there is no store{mounted}{advice}",
        found="no table of a store",
        supported=", ".join(fmt.marker for fmt in FORMATS.values()),
        target=target,
    )
