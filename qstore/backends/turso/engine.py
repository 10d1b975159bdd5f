"""SQLAlchemy engines on turso, for stores that other programs open with turso.

pyturso is pinned to one version, because any release can change how processes share a file.
"""

import os
import time
from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection as SQLAlchemyConnection
from sqlalchemy import Engine, NullPool
from sqlalchemy.dialects import registry

from qstore.backends.database.errors import BUSY_TIMEOUT, translating_errors
from qstore.backends.sqlite.engine import engine_on
from qstore.backends.sqlite.file import Durability, StoreFile, keep_forever
from qstore.backends.sqlite.file_lock import IN_USE, is_open_in_turso
from qstore.backends.sqlite.probe import ASYNC_TURSO, TURSO, probe, refuse_other_files
from qstore.backends.turso.connection import import_turso
from qstore.backends.turso.dbapi import Connection
from qstore.errors import FormatError

# The entry points in pyproject.toml do the same. They are missing if qstore is imported without being installed.
registry.register(TURSO.replace("+", "."), "qstore.backends.turso.dialect", "TursoDialect")
registry.register(ASYNC_TURSO.replace("+", "."), "qstore.backends.turso.async_dialect", "AsyncTursoDialect")


def create(path: str, *, read_only: bool, durability: Durability, fair: bool, exists: bool = False) -> Engine:
    """As `sqlite.engine.create`. BackendUnsupported if turso is missing or does not support this system."""
    opened = file(path, read_only=read_only, durability=durability, fair=fair)
    if exists:
        opened.identify()
    return engine_on(opened)


def file(path: str, *, read_only: bool, durability: Durability, fair: bool) -> TursoFile:
    """Return the file object for a new engine."""
    import_turso()
    return TursoFile(path, read_only=read_only, durability=durability, fair=fair)


def view(path: str) -> Engine:
    """Create a read-only engine in AUTOCOMMIT mode. It has the file open only while a connection is in use."""
    import_turso()
    viewed = file(path, read_only=True, durability="full", fair=False)
    return engine_on(viewed, pool=NullPool).execution_options(isolation_level="AUTOCOMMIT")


def probe_shared[T](path: str, inspect: Callable[[SQLAlchemyConnection], T]) -> T | None:
    """As `qstore.backends.sqlite.probe.probe`, but read the file with turso if a process has it open with turso."""
    deadline = time.monotonic() + BUSY_TIMEOUT
    while True:
        if is_open_in_turso(path):
            with translating_errors(path), view(path).connect() as connection:
                return inspect(connection)
        try:
            return probe(path, inspect, timeout=0)
        except FormatError as error:
            if error.found != IN_USE or time.monotonic() > deadline:  # a process is opening it with turso now
                raise
        time.sleep(0.002)


class TursoFile(StoreFile):
    """A database file that this process opens with turso."""

    driver = TURSO
    async_driver = ASYNC_TURSO

    def connect(self, *, timeout: float = BUSY_TIMEOUT) -> Any:  # noqa: ARG002  the driver has its own timeout
        """Open a connection with the settings that the stores need."""
        self.check()
        refuse_other_files(self.path)
        if self.read_only and not os.path.exists(self.path):
            raise self.nothing_to_read_error()
        with translating_errors(self.path):
            connection = Connection(self.path)
        self._connections.add(connection)
        connection.execute(f"PRAGMA synchronous = {self._durability}")
        connection.execute(f"PRAGMA query_only = {self.read_only:d}")
        if self._identity is None:
            self.identify()
        return connection

    def close_idle(self, engine: Engine) -> None:
        """Do nothing. The file stays open, and forked children get an error if they use it."""

    def _leave_to_parent(self, connection: Any) -> bool:
        keep_forever(connection)
        return False  # the connection itself raises an error if a forked child uses it
