"""Opens the stores for one request.

Nothing stays open between two requests. So new queues appear, and neither a fork nor an outage needs any care.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar, cast

from sqlalchemy import URL, Engine, inspect
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import greenlet_spawn

from qstore.backends.aio.binds import is_async, sync_bind
from qstore.backends.binding import in_memory
from qstore.backends.binds import engine_of, reading, write_for
from qstore.backends.database.engine_watcher import with_new_pool
from qstore.backends.database.errors import display_name, translating_errors
from qstore.backends.engines import open_application
from qstore.backends.urls import Target, is_directory, of_file
from qstore.discovery import StoreLocation, display_target, find_stores, urls_at
from qstore.errors import BackendUnsupported, InvalidType
from qstore.explore import View, open_view
from qstore.explore import engine as viewing
from qstore.naming import Naming

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker

    Place = Target | Engine | sessionmaker[Any] | AsyncEngine | async_sessionmaker[Any]
else:
    Place = Any  # the async classes need the extra `async`

T = TypeVar("T")

Reachable = Target | Engine
"""A target that sync code can use in the current thread."""


class Source:
    """The stores that a dashboard shows."""

    def __init__(self, target: Place, naming: Naming | None) -> None:
        if isinstance(target, (str, os.PathLike, URL)):
            of_file(target)  # refuses an invalid URL now, and not at the first request
        elif not (isinstance(target, (Engine, sessionmaker)) or _makes_async_connections(target)):
            raise InvalidType.of("target", target, "an engine or a sessionmaker (sync or async), a path or a URL")
        if naming is not None and not isinstance(naming, Naming):
            raise InvalidType.of("naming", naming, "a Naming")
        self._target: Any = target
        self.naming = naming
        self._known: tuple[set[str], list[StoreLocation]] | None = None

    def run(self, work: Callable[[Reachable], T]) -> T:
        """Call a function with the target. This blocks, so the thread must have no running event loop."""
        target = self._target
        if isinstance(target, (str, os.PathLike, URL)):
            return work(target)
        bind = sync_bind(target, write_for(self.naming)) if is_async(target) else target
        engine = engine_of(bind, self.naming)
        if in_memory(engine):
            raise BackendUnsupported(
                "expected a file or a server, found a database in memory, which threads cannot share"
            )
        if not engine.dialect.is_async:
            return work(engine)
        # The application's connections belong to its event loop. In that loop, pages and `doctor` would delay it.
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # psycopg needs this one on Windows
            return cast("T", runner.run(greenlet_spawn(_on_new_pool, engine, work)))

    def open_view(self, target: Reachable) -> View:
        """Open a view of the stores that the target has now."""
        if isinstance(target, Engine):
            return View(self._stores_in(target))
        if is_directory(target) or not urls_at(target):
            return open_view(target, naming=self.naming)
        engine = viewing.create(of_file(target))
        with ExitStack() as closing:
            closing.callback(engine.dispose)
            view = View(self._stores_in(engine), owned=(engine,))
            closing.pop_all()
        return view

    def _stores_in(self, engine: Engine) -> list[StoreLocation]:
        """Finding the stores takes many statements for each queue, so it is repeated only if the tables change."""
        with translating_errors(engine), reading(engine) as connection:
            tables = set(inspect(connection).get_table_names(schema=self.naming.schema if self.naming else None))
        known = self._known
        if known is None or known[0] != tables:
            known = self._known = tables, find_stores(engine, self.naming)
        return [replace(place, bind=engine) for place in known[1]]


def _makes_async_connections(target: object) -> bool:
    if not is_async(target):
        return False
    from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker  # noqa: PLC0415  needs the extra

    return isinstance(target, (AsyncEngine, async_sessionmaker))


def _on_new_pool(engine: Engine, work: Callable[[Reachable], T]) -> T:
    own = with_new_pool(engine)
    try:
        return work(own)
    finally:
        own.dispose()


def describe(target: Reachable) -> str:
    """Return a target as the commands take it, without its password."""
    if not isinstance(target, Engine):
        return display_target(target)
    return target.url.database or "" if target.name == "sqlite" else display_name(target)


@contextmanager
def repository_of(queue: StoreLocation, target: Reachable) -> Iterator[Any]:
    """Open the repository of a queue that a view of the target has found."""
    kind, naming = queue.kind.repository, queue.naming
    if isinstance(target, Engine):
        with kind(target, naming=replace(naming, queue=queue.queue) if naming.native else naming) as repository:
            yield repository
    elif naming.native and queue.engine.name != "postgresql":
        with kind.open(queue.engine.url, name=queue.queue, create=False) as repository:
            yield repository
    else:
        engine = open_application(target if queue.engine.name == "postgresql" else queue.engine.url)
        try:
            with repository_of(queue, engine) as repository:
                yield repository
        finally:
            engine.dispose()
