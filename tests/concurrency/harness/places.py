"""The back ends of the harness: where the stores are, and how a process opens them."""

import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from sqlalchemy import URL, make_url

from qstore import (
    AsyncLocalKvRepository,
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    LocalKvRepository,
    LocalQueueRepository,
    TransportRepository,
)
from tests.support import postgres
from tests.support.awaiting import EventLoop
from tests.support.backends import MOUNTED

__all__ = ["KINDS", "Place", "Stores"]

Clock = Callable[[], float] | None


class Stores(NamedTuple):
    """The open repositories of a process."""

    transport: Any
    localqueue: Any
    localkv: Any


class Place(ABC):
    """The stores of a round. All processes get this object."""

    on_files = True
    single_process = False
    """Whether only one process at a time can open the stores."""

    def __init__(self, where: str) -> None:
        self.where = where

    @abstractmethod
    @contextmanager
    def opened(self, clock: Clock) -> Iterator[Stores]:
        """Open the stores."""

    def in_child(self, stores: Stores) -> Stores:
        """Return the stores for a forked child."""
        return stores

    @property
    def directory(self) -> Path:
        """The directory of the files."""
        return Path(self.where)

    @property
    def url(self) -> URL:
        """The URL of the server's database."""
        return make_url(self.where)

    def count(self, store: str, table: str) -> int:
        """Return the number of rows in a table."""
        with closing(sqlite3.connect(self.directory / f"{store}.sqlite")) as connection:
            [(number,)] = connection.execute(f"SELECT count(*) FROM {table}").fetchall()
        return int(number)


class Files(Place):
    """Native files, opened by their paths."""

    options: Mapping[str, Any] = MappingProxyType({})
    """Additional arguments of `open`."""

    def _targets(self) -> tuple[Any, Any]:
        return self.directory / "transport.sqlite", self.directory

    @contextmanager
    def opened(self, clock: Clock) -> Iterator[Stores]:
        one, others = self._targets()
        with ExitStack() as stack:
            enter = stack.enter_context
            yield Stores(
                enter(TransportRepository.open(one, event_type=str, clock=clock, **self.options)),
                enter(LocalQueueRepository.open(others, clock=clock, **self.options)),
                enter(LocalKvRepository.open(others, clock=clock, **self.options)),
            )


class AsyncFiles(Files):
    """Async repositories on native files. Many threads call them in one event loop."""

    @contextmanager
    def opened(self, clock: Clock) -> Iterator[Stores]:
        one, others = self._targets()
        loop = EventLoop()
        with ExitStack() as stack:
            stack.callback(loop.close)

            def enter(opening: Any) -> Any:
                repository = loop.run(opening)
                stack.callback(lambda: loop.run(repository.close()))
                return _InLoop(repository, loop)

            yield Stores(
                enter(AsyncTransportRepository.open(one, event_type=str, clock=clock, **self.options)),
                enter(AsyncLocalQueueRepository.open(others, clock=clock, **self.options)),
                enter(AsyncLocalKvRepository.open(others, clock=clock, **self.options)),
            )

    def in_child(self, stores: Stores) -> Stores:
        loop = EventLoop()  # the thread of the parent's event loop does not exist in the child
        return Stores(*(_InLoop(each.repository, loop) for each in stores))


class _InLoop:
    """An async repository whose methods block until they are done."""

    def __init__(self, repository: Any, loop: EventLoop) -> None:
        self.repository = repository
        self._sync = loop.sync(repository)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sync, name)


class Turso(Files):
    """Native files, opened with turso.

    Only one process uses them. If one of several writers is killed during a commit, acknowledged writes of the others
    may be lost.
    """

    single_process = True
    options = MappingProxyType({"backend": "turso"})


class AsyncTurso(AsyncFiles, Turso):
    """Async repositories on files opened with turso."""


class Server(Files):
    """A PostgreSQL database, opened by its URL."""

    on_files = False

    def _targets(self) -> tuple[Any, Any]:
        return self.where, self.where

    def count(self, store: str, table: str) -> int:
        with postgres.connect(self.url) as connection:
            counted = MOUNTED.of(store).render(f"SELECT count(*) FROM {{{table}}}")
            [(number,)] = connection.execute(counted.encode()).fetchall()
        return int(number)


class AsyncServer(AsyncFiles, Server):
    """Async repositories on PostgreSQL, with psycopg."""


class Asyncpg(AsyncServer):
    """Async repositories on PostgreSQL, with asyncpg."""

    def _targets(self) -> tuple[Any, Any]:
        url = make_url(self.where).set(drivername="postgresql+asyncpg").render_as_string(hide_password=False)
        return url, url


KINDS: dict[str, type[Place]] = {
    "opened": Files,
    "async": AsyncFiles,
    "turso": Turso,
    "async turso": AsyncTurso,
    "psycopg": Server,
    "async psycopg": AsyncServer,
    "asyncpg": Asyncpg,
}
