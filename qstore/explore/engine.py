"""Read-only engines for views. No connection and no read transaction stays open between two statements."""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from tempfile import gettempdir
from typing import Any

from sqlalchemy import URL, Engine, NullPool, create_engine

from qstore.backends import servers
from qstore.backends.backend import backend_of
from qstore.backends.database.errors import BUSY_TIMEOUT
from qstore.backends.sqlite.engine import prepare
from qstore.backends.sqlite.file import FileConnection, StoreFile
from qstore.backends.sqlite.probe import check_version, has_nonempty_log, on_turso
from qstore.backends.turso import engine as turso
from qstore.errors import InvalidInput

UNBUFFERED = "/* unbuffered */ "
"""The prefix for a statement whose rows must not be fetched at once. The caller must close the result."""


TemporaryViews = Callable[[Callable[[str], set[str]]], Iterable[str]]
"""A function that returns `CREATE TEMP VIEW` statements. Its argument returns the columns of a table in the file."""


def create(url: URL, *, immutable: bool = False) -> Engine:
    """Create a read-only engine in autocommit mode. It does not connect yet.

    On SQLite, each statement fetches all its rows at once. So an unfinished result cannot keep SQLite from
    checkpointing its write-ahead log. `immutable`: if the file has no write-ahead log, SQLite assumes that no process
    changes the file, and creates no `-wal` and `-shm` files.
    """
    if servers.is_of_server(url):
        if immutable:
            raise InvalidInput("immutable", "expected a file, found the URL of a server")
        engine = servers.create(url, read_only=True)
        backend_of(engine).turn_jit_off(engine)
        # Through PgBouncer, only a transaction can be read-only, and not a session.
        is_pooled = engine.get_execution_options().get("qstore_pooled")
        return engine if is_pooled else engine.execution_options(isolation_level="AUTOCOMMIT")
    path = url.database or ""
    if on_turso(url):
        if immutable:
            raise InvalidInput("immutable", "expected a file that is opened with SQLite, found a URL for turso")
        return turso.view(path)
    check_version(lambda: path)
    file = _ViewedFile(path, immutable=immutable)
    engine = create_engine(
        URL.create("sqlite", database=path),
        creator=file.connect,
        poolclass=NullPool,
        execution_options={"qstore_file": file},
    )
    prepare(engine, file)
    return engine


def define(engine: Engine, views: TemporaryViews) -> None:
    """Create temporary views on each new connection of an engine from `create`. Only SQLite has them."""
    file = engine.get_execution_options().get("qstore_file")
    if isinstance(file, _ViewedFile):
        file.views = views


def has_views(engine: Engine) -> bool:
    """Whether the connections of an engine have temporary views."""
    return isinstance(engine.get_execution_options().get("qstore_file"), _ViewedFile)


def has_temporary_directory() -> bool:
    """Whether temporary files can be written. A container with a read-only file system has no directory for them."""
    try:
        gettempdir()
    except FileNotFoundError:
        return False
    return True


def _columns(connection: sqlite3.Connection, table: str) -> set[str]:
    return {row[1] for row in connection.execute(f'PRAGMA table_info("{table}")').fetchall()}


class _Cursor(sqlite3.Cursor):
    """A cursor that fetches all rows in `execute`, so that the read transaction ends there."""

    _rows: Iterator[Any] = iter(())

    def execute(self, sql: str, *arguments: Any) -> _Cursor:
        """Run a statement and fetch its rows."""
        super().execute(sql, *arguments)
        self._rows = iter(super().fetchone, None) if sql.startswith(UNBUFFERED) else iter(super().fetchall())
        return self

    def fetchone(self) -> Any:
        """The next row, or None."""
        return next(self._rows, None)

    def fetchmany(self, size: int | None = 1) -> list[Any]:
        """The next rows."""
        return list(islice(self._rows, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        """The remaining rows."""
        return list(self._rows)

    def __iter__(self) -> _Cursor:
        return self

    def __next__(self) -> Any:
        return next(self._rows)


class _ViewingConnection(FileConnection):
    """A connection in autocommit mode."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self.isolation_level = None
        # Texts of other programs that are not valid UTF-8 must not make a query fail.
        self.text_factory = lambda stored: stored.decode(errors="surrogateescape")

    def cursor(self, factory: Any = _Cursor) -> Any:
        """Create a cursor that fetches all rows at once."""
        return super().cursor(factory)


class _ViewedFile(StoreFile):
    """A file that is opened for a view."""

    connection_class = _ViewingConnection

    def __init__(self, path: str, *, immutable: bool) -> None:
        super().__init__(path, read_only=True, durability="full", fair=False)
        self._immutable = immutable
        self.views: TemporaryViews | None = None

    def connect(self, *, timeout: float = BUSY_TIMEOUT) -> Any:
        """Open a connection and create the temporary views. They exist only in this connection, not in the file."""
        connection = super().connect(timeout=timeout)
        if has_temporary_directory():  # a sort of all groups then needs no more memory than the page cache
            connection.execute("PRAGMA temp_store = FILE")
        if self.views:
            connection.execute("PRAGMA query_only = OFF")
            for statement in self.views(partial(_columns, connection)):
                connection.execute(statement)
            connection.execute("PRAGMA query_only = ON")
        return connection

    def _mode(self) -> str:
        # With `immutable`, SQLite would ignore the rows of a write-ahead log.
        return "mode=ro&immutable=1" if self._immutable and not has_nonempty_log(self.path) else super()._mode()
