"""Find stores in a file, in a data directory, on a server, or in the database of an application."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from sqlalchemy import URL, Connection, Engine, inspect

from qstore import deprecated, migrate
from qstore.backends.binds import Bind, engine_of, reading
from qstore.backends.database.errors import display_name, translating_errors, without_passwords
from qstore.backends.database.inspection import StoreState, inspect_store, mounted_prefixes
from qstore.backends.engines import open_application, open_engine
from qstore.backends.urls import Target, is_directory, of_file, of_store
from qstore.errors import FormatError, InvalidInput, QstoreError
from qstore.formats import FORMATS
from qstore.formats.format import DEAD_LETTERS
from qstore.mounting import mount
from qstore.naming import NATIVE, Naming
from qstore.stores import STORES, Store


@dataclass(frozen=True, slots=True)
class StoreLocation:
    """The location of a store: a bind, the table names, and the name of the store."""

    bind: Bind
    naming: Naming
    store: str

    found = deprecated.place_found
    tables = deprecated.place_tables({name: store.mapped for name, store in STORES.items()}, mount)

    def __str__(self) -> str:
        return f"{self.store} in {display_name(self.engine)}"

    @property
    def engine(self) -> Engine:
        """The engine of the bind."""
        return engine_of(self.bind, self.naming)

    @property
    def kind(self) -> Store:
        """The record of this kind of store."""
        return STORES[self.store]

    def state(self) -> StoreState:
        """Return which tables and which revision of the store the database contains."""
        with self.reading() as connection:
            return inspect_store(connection, self.naming, self.store)

    def has_extra(self, name: str) -> bool:
        """Whether the store has a side table, or a column that qstore adds (`table.column`).

        Files of other programs have none until qstore opens them.
        """
        return self.naming.name(self.store, name).lower() not in self.state().missing_extras

    def has_dead_letters(self) -> bool:
        """Whether the store has a table of dead letters."""
        return DEAD_LETTERS in self.kind.format.all_tables() and self.has_extra(DEAD_LETTERS)

    @contextmanager
    def reading(self) -> Iterator[Connection]:
        """Yield a connection for reading: a new one from an engine, or the caller's connection."""
        with translating_errors(self.engine), reading(self.bind, self.naming) as connection:
            yield connection


def urls_at(target: Target) -> list[URL]:
    """Return the URLs of the databases of a target. Files that do not exist are left out."""
    urls = [of_store(target, store) for store in FORMATS] if is_directory(target) else [of_file(target)]
    # A directory can have been created since the check above, by a copy to the same target.
    return [url for url in urls if url.get_backend_name() != "sqlite" or _is_file(url.database or "")]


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
    places = _opened(target, closing, read_only=read_only, naming=naming)
    if not places:
        raise InvalidInput(field, f"expected a place with stores, found none in {display_target(target)}")
    return places


def create_stores(
    target: Target, stores: Collection[str], closing: ExitStack, naming: Naming | None = None
) -> list[StoreLocation]:
    """Create the missing ones of these stores in a target, and open all of them.

    In the database of an application, the new tables get the prefix of the existing ones, or that of `naming`.
    """
    with ExitStack() as engines:
        found = _opened(target, engines, read_only=True, naming=naming)
    missing = [store for store in stores if store not in {place.store for place in found}]
    mounted = naming or next((place.naming for place in found if not place.naming.native), None)
    if mounted is None:
        for store in missing:
            STORES[store].repository.open(of_store(target, store)).close()
    elif missing:
        if is_directory(target):
            raise InvalidInput("naming", f"expected no prefix for a data directory, found {mounted.prefix!r}")
        engine = open_application(target)
        closing.callback(engine.dispose)
        migrate.upgrade(engine, naming=mounted, stores=missing)
    return [place for place in _opened(target, closing, read_only=False, naming=naming) if place.store in stores]


def _opened(
    target: Target, closing: ExitStack, *, read_only: bool, naming: Naming | None = None
) -> list[StoreLocation]:
    opened = []
    for url in urls_at(target):
        engine = open_engine(url, read_only=True)  # opening for writing would change another application's file
        closing.callback(engine.dispose)
        places, refusals = _search_database(engine, naming)
        if refusals and not places:
            raise _no_store_error(naming, refusals, display_name(engine))
        if places and not read_only:
            engine = open_engine(url) if places[0].naming.native else open_application(url)
            closing.callback(engine.dispose)
        opened += [StoreLocation(engine, place.naming, place.store) for place in places]
    return opened


def display_target(target: Target) -> str:
    """Return a target as text for messages, without its password."""
    try:
        url = of_file(target)
    except QstoreError:
        return "the target"  # nobody can tell which part of an invalid URL is the password
    return url.database or "" if url.get_backend_name() == "sqlite" else without_passwords(url)


def find_stores(bind: Bind, naming: Naming | None = None) -> list[StoreLocation]:
    """Find the stores in a database. FormatError if there are none.

    Without a naming, this finds mounted stores with any prefix, or the native store of a file.
    """
    places, refusals = _search_database(bind, naming)
    if not places:
        raise _no_store_error(naming, refusals, display_name(engine_of(bind, naming)))
    return places


def _search_database(bind: Bind, naming: Naming | None) -> tuple[list[StoreLocation], list[FormatError]]:
    """Return the stores in a database. If there are none, also return why the database is not a native store."""
    target = display_name(engine_of(bind, naming))
    refusals: list[FormatError] = []
    with translating_errors(target), reading(bind, naming) as connection:
        for each in [naming] if naming is not None else [*_mounted(connection, target), NATIVE]:
            places = list(_stores_with_naming(bind, connection, each, refusals))
            if places:
                return places, []
    return [], refusals


def _stores_with_naming(
    bind: Bind, connection: Connection, naming: Naming, refusals: list[FormatError]
) -> Iterator[StoreLocation]:
    for store in FORMATS:
        try:
            state = inspect_store(connection, naming, store)
        except FormatError as error:
            if not naming.native:
                raise
            refusals.append(error)  # expected for two of the three stores, because a native file contains only one
        else:
            if state.exists and state.tables != {"meta"}:
                yield StoreLocation(bind, naming, store)


def mounted_in(target: Target) -> Naming | None:
    """Return the names under which an application's database contains stores. None if they have their own database."""
    if is_directory(target):
        return None
    for url in urls_at(target):
        engine = open_engine(url, read_only=True)
        try:
            with translating_errors(engine), engine.connect() as connection:
                return next(iter(_mounted(connection, display_name(engine))), None)
        finally:
            engine.dispose()
    return None


def _mounted(connection: Connection, target: str) -> list[Naming]:
    """Find the prefix of mounted stores from the table names in a database. InvalidInput if there are several."""
    mounted = [Naming(prefix) for prefix in mounted_prefixes(inspect(connection).get_table_names())]
    if len(mounted) > 1:
        raise InvalidInput(
            "naming",
            f"expected one prefix, found stores with the prefixes {', '.join(repr(each.prefix) for each in mounted)} in"
            f" {target}: pass naming=Naming(prefix), or --prefix on the command line, if the command has this option",
        )
    return mounted


def _no_store_error(naming: Naming | None, refusals: list[FormatError], target: str) -> FormatError:
    stem = os.path.splitext(os.path.basename(target))[0]
    for store, refusal in zip(FORMATS, refusals, strict=False):
        if store == stem and len(refusals) == len(FORMATS):
            return refusal
    if refusals:
        return refusals[0]
    mounted = "" if naming is None or naming.native else f" with the prefix {naming.prefix!r}"
    if naming is not None and naming.schema is not None:
        mounted += f" in the schema {naming.schema!r}"
    return FormatError(
        f"there is no store{mounted}",
        found="no table of a store",
        supported=", ".join(fmt.marker for fmt in FORMATS.values()),
        target=target,
    )
