"""The back ends that the contract tests run on.

A `Backend` opens repositories on a directory of real files. Tests can check the tables with plain sqlite3.
"""

import re
import sqlite3
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from functools import cached_property, wraps
from importlib.util import find_spec
from pathlib import Path
from shutil import copyfile
from typing import Any, cast

import psycopg
import pytest
from sqlalchemy import URL, Engine, create_engine, event
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from qstore import (
    NATIVE,
    AsyncLocalKvRepository,
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    LocalKvRepository,
    LocalQueueRepository,
    TransportRepository,
    open_async_engine,
    open_engine,
)
from qstore.backends.sql import MYSQL_MILLISECONDS, MYSQL_NOW
from qstore.common.clock import milliseconds
from qstore.formats import FORMATS
from tests.support import mysql, postgres, turso
from tests.support.awaiting import EventLoop
from tests.support.made_files import HOSTS, made

TWINS: dict[Any, Any] = {
    TransportRepository: AsyncTransportRepository,
    LocalKvRepository: AsyncLocalKvRepository,
    LocalQueueRepository: AsyncLocalQueueRepository,
}
MOUNTED = HOSTS
STORES = ("transport", "localkv", "localqueue")
SEEDS_COLUMNS = {
    ("transport", "messages"): "seq, group_id, event, locked_by, lock_expiry",
    ("transport", "groups"): "group_id, last_claimed_at, priority",
    ("localkv", "kv"): "key, value, expires_at",
    ("localqueue", "messages"): "id, payload_type, payload_data, enqueued_at, visible_at, attempt, receipt_handle",
}


LOCK_GROUP = "SELECT pg_advisory_xact_lock(hashtextextended('{}', 'qstore_transport_messages'::regclass::bigint))"
"""Take the lock that a publisher to a group holds on a PostgreSQL server until it commits."""


class ManualClock:
    """Clock that changes only when the test moves it. It can also set the clock of a PostgreSQL database."""

    def __init__(self, now: float = 1_700_000_000.0) -> None:
        self._now = now
        self._servers: list[psycopg.Connection] = []

    def __call__(self) -> float:
        return self._now

    @property
    def now(self) -> float:
        return self._now

    @now.setter
    def now(self, now: float) -> None:
        self._now = now
        for server in self._servers:
            server.execute("UPDATE test_clock.setting SET now = %s", [now])

    def control(self, server: psycopg.Connection) -> None:
        """Set the clock of a database from now on. The database needs `postgres.use_manual_clock`."""
        if server not in self._servers:
            self._servers.append(server)
            self.now = self._now

    def advance(self, seconds: float) -> None:
        self.now += seconds


class Backend:
    """Repositories that were created by `open`: native files, with statements run on the driver's connection."""

    naming = NATIVE
    joins = False
    """Whether repositories join a transaction of the caller."""
    one_writer = True
    """Whether the database is SQLite. It then has one writer at a time, and tests read it with sqlite3."""

    kv_format = "localkv.v1"
    """The format in which the localkv is created. The fixture `kv_format` of the contract sets it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._closing: list[Callable[[], None]] = []
        self._engines: dict[str, Engine] = {}
        self._connections: dict[Path, sqlite3.Connection] = {}

    @property
    def cleans_up(self) -> bool:
        """Whether writes delete expired keys."""
        return True

    def transport(self, **arguments: Any) -> TransportRepository[Any]:
        repository: TransportRepository[Any] = self._repository("transport", TransportRepository, arguments)
        return repository

    def localkv(self, **arguments: Any) -> LocalKvRepository:
        repository: LocalKvRepository = self._repository("localkv", LocalKvRepository, arguments)
        return repository

    def localqueue(self, **arguments: Any) -> LocalQueueRepository:
        repository: LocalQueueRepository = self._repository("localqueue", LocalQueueRepository, arguments)
        return repository

    def path(self, store: str) -> Path:
        """Return the path of the store's file."""
        return self.directory / f"{store}.sqlite"

    def table(self, store: str, table: str) -> str:
        """Return the quoted name of a table."""
        return f'"{self.naming.name(store, table)}"'

    def sql(self, store: str, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Run a statement on the store's file with plain sqlite3.

        `{messages}` and so on are replaced by table names.
        """
        path = self.path(store)
        if path not in self._connections:
            connection = sqlite3.connect(path, timeout=5, isolation_level=None, check_same_thread=False)
            self._connections[path] = connection
            self._closing.insert(0, connection.close)
        return self._connections[path].execute(self.naming.of(store).render(statement), values).fetchall()

    def by_hand(self, store: str, statement: str, *values: Any) -> None:
        """Change rows as another program would, and keep the additional tables of a server consistent."""
        self.sql(store, statement, *values)

    def refuse(self, store: str, when: str, resolution: str = "ABORT") -> None:
        """Create a trigger that raises the error `refused here` for an event and condition."""
        self.sql(store, f"CREATE TRIGGER refuse {when} BEGIN SELECT RAISE({resolution}, 'refused here'); END")

    def relent(self, store: str, when: str) -> None:
        """Drop the trigger that `refuse` created."""
        self.sql(store, "DROP TRIGGER refuse")

    def close(self) -> None:
        for close in reversed(self._closing):
            close()

    def make(self, store: str) -> None:
        """Create the store's file with the migrations, unless it exists. Copies a prepared file, which is faster."""
        if not self.path(store).exists():
            copyfile(made(store if self.naming.native else "host", self.kv_format), self.path(store))

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        self.make(store)
        repository = kind.open(self.path(store) if store == "transport" else self.directory, **arguments)
        self._closing.append(repository.close)
        return repository


class WatchedBackend(Backend):
    """Native files on an engine that `open_engine` created."""

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        return kind(self._engine(store), naming=self.naming, **arguments)

    def _engine(self, store: str) -> Engine:
        if store not in self._engines:
            engine = self._engines[store] = self._create_engine(store)
            self._closing.append(engine.dispose)
            self.make(store)
        return self._engines[store]

    def _create_engine(self, store: str) -> Engine:
        return open_engine(self.path(store))


class HostBackend(WatchedBackend):
    """All stores mounted in one application database. The engine has SQLAlchemy's defaults."""

    naming = MOUNTED

    def path(self, store: str) -> Path:
        return self.directory / "host.sqlite"

    def _engine(self, store: str) -> Engine:
        return super()._engine("host")

    def _create_engine(self, store: str) -> Engine:
        return create_engine(f"sqlite:///{self.path(store)}")


class ConnectionBackend(HostBackend):
    """Bound to a Connection of the application. Commits after each call, and rolls back after an error."""

    joins = True

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        connection = self._engine(store).connect()
        self._closing.append(connection.close)
        return _committing(kind(connection, naming=self.naming, **arguments), connection)


class SessionBackend(HostBackend):
    """Bound to a Session of the application. Commits after each call, and rolls back after an error."""

    joins = True

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        session = Session(self._engine(store))
        self._closing.append(session.close)
        return _committing(kind(session, naming=self.naming, **arguments), session)


def _committing(repository: Any, transaction: Any) -> Any:
    class Committing:
        def __getattr__(self, name: str) -> Any:
            method = getattr(repository, name)

            @wraps(method)
            def call(*args: Any, **kwargs: Any) -> Any:
                if name == "close":
                    transaction.close()
                try:
                    result = method(*args, **kwargs)
                    if isinstance(result, Iterator):
                        result = iter(list(result))
                except BaseException:
                    transaction.rollback()
                    raise
                transaction.commit()
                return _committing(result, transaction) if name in ("typed", "topic") else result

            return call

    return cast(Any, Committing())


class AsyncBackend(Backend):
    """Async repositories that were created by `open`: native files, with each operation in a thread."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.loop = EventLoop()
        self._closing.append(self.loop.close)

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        self.make(store)
        target = self.path(store) if store == "transport" else self.directory
        repository = self.loop.run(TWINS[kind].open(target, **arguments))
        self._closing.append(lambda: self.loop.run(repository.close()))
        return self.loop.sync(repository)


class AsyncWatchedBackend(AsyncBackend):
    """Native files on an engine that `open_async_engine` created."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._async_engines: dict[str, AsyncEngine] = {}

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        return self.loop.sync(TWINS[kind](self._async_engine(store), naming=self.naming, **arguments))

    def _async_engine(self, store: str) -> AsyncEngine:
        if store not in self._async_engines:
            engine = self._async_engines[store] = self._create_async_engine(store)
            self._closing.append(lambda: self.loop.run(engine.dispose()))
            self.make(store)
        return self._async_engines[store]

    def _create_async_engine(self, store: str) -> AsyncEngine:
        return open_async_engine(self.path(store))


class AsyncHostBackend(AsyncWatchedBackend):
    """All stores mounted in one application database. The async engine has SQLAlchemy's defaults."""

    naming = MOUNTED

    def path(self, store: str) -> Path:
        return self.directory / "host.sqlite"

    def _async_engine(self, store: str) -> AsyncEngine:
        return super()._async_engine("host")

    def _create_async_engine(self, store: str) -> AsyncEngine:
        return create_async_engine(f"sqlite+aiosqlite:///{self.path(store)}")


class AsyncConnectionBackend(AsyncHostBackend):
    """Bound to an AsyncConnection of the application. Commits after each call, and rolls back after an error."""

    joins = True

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        connection = self.loop.run(self._async_engine(store).connect())
        self._closing.append(lambda: self.loop.run(connection.close()))
        repository = self.loop.sync(TWINS[kind](connection, naming=self.naming, **arguments))
        return _committing(repository, self.loop.sync(connection))


class AsyncSessionBackend(AsyncHostBackend):
    """Bound to an AsyncSession of the application. Commits after each call, and rolls back after an error."""

    joins = True

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        session = AsyncSession(self._async_engine(store))
        self._closing.append(lambda: self.loop.run(session.close()))
        repository = self.loop.sync(TWINS[kind](session, naming=self.naming, **arguments))
        return _committing(repository, self.loop.sync(session))


class ServerBackend(Backend):
    """All stores mounted in one PostgreSQL database. The engine has SQLAlchemy's defaults."""

    naming = MOUNTED
    one_writer = False
    driver = "psycopg"

    def __init__(self, directory: Path, url: URL | None = None) -> None:
        super().__init__(directory)
        self._sets_clock = url is None
        self._url = url or postgres.emptied_database(self.kv_format)
        self._schema_changed = False
        if url is None:
            self._closing.insert(0, self._release)

    @property
    def url(self) -> URL:
        """Return the URL of the database. The test can change everything there, so no other test uses it later."""
        self._schema_changed = True
        return self._url

    def _release(self) -> None:
        """Let the next test use the database, because it takes long to create one."""
        if self._schema_changed:
            postgres.drop(self._url)
        else:
            postgres.reuse(self._url, self.kv_format)

    def make(self, store: str) -> None:
        """Do nothing: the database exists already."""

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        return super()._repository(store, kind, self._with_server_clock(arguments))

    def _with_server_clock(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Set the server's clock, because repositories on a server do not accept the argument `clock`."""
        clock = arguments.get("clock")
        if isinstance(clock, ManualClock):
            if self._sets_clock:
                clock.control(self._connection)
            return {name: value for name, value in arguments.items() if name != "clock"}
        return arguments

    @cached_property
    def _connection(self) -> psycopg.Connection:
        connection = postgres.connect(self._url)
        self._closing.insert(1, connection.close)
        return connection

    def sql(self, store: str, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Run a statement written for SQLite: `?` is a parameter, and `*` selects only the columns that SQLite has,
        too. A query of `groups` leaves out groups without messages, which keep their row for a while.
        """
        if statement.startswith("SELECT"):
            statement = re.sub(r"FROM \{groups\}(?: AS (\w+))?", _groups_with_messages, statement)
        return self._run(self._connection, store, statement, values)

    def by_hand(self, store: str, statement: str, *values: Any) -> None:
        with self._connection.transaction():
            self._run(self._connection, store, statement, values)
            for repair in FORMATS[store].schemas["postgresql"].backfill:
                self._connection.execute(self.naming.of(store).render(repair).encode())

    def refuse(self, store: str, when: str, resolution: str = "ABORT") -> None:
        assert resolution == "ABORT"
        event, _, condition = self._server_event(when).partition(" WHEN ")
        body = "BEGIN RAISE EXCEPTION 'refused here'; END"
        self.sql(store, f"CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $${body}$$")
        self.sql(
            store, f"CREATE TRIGGER refuse {event} FOR EACH ROW WHEN ({condition or 'true'}) EXECUTE FUNCTION refuse()"
        )

    def relent(self, store: str, when: str) -> None:
        when = self._server_event(when)
        self.sql(store, f"DROP TRIGGER refuse ON {when[when.index('{') : when.index('}') + 1]}")

    def _server_event(self, when: str) -> str:
        """On a server, an ack updates the group, and then deletes the message."""
        return when.replace("DELETE ON {groups}", "DELETE ON {messages}")

    def _run(
        self, connection: psycopg.Connection, store: str, statement: str, values: tuple[Any, ...]
    ) -> list[tuple[Any, ...]]:
        for (of, table), columns in SEEDS_COLUMNS.items():
            if of == store:
                statement = statement.replace(f"SELECT * FROM {{{table}}}", f"SELECT {columns} FROM {{{table}}}")
        if _changes_schema(statement):
            self._schema_changed = True
        rendered = self.naming.of(store).render(statement).replace("%", "%%").replace("?", "%s")
        cursor = connection.execute(rendered, values)
        return cursor.fetchall() if cursor.description else []

    def _create_engine(self, store: str) -> Engine:
        return create_engine(self._url.set(drivername=f"postgresql+{self.driver}"))

    def _create_async_engine(self, store: str) -> AsyncEngine:
        return create_async_engine(self._url.set(drivername=f"postgresql+{self.driver}"))


def _changes_schema(statement: str) -> bool:
    """Whether a statement can change a table's definition or a marker, so that no other test can use the database."""
    harmless = "SELECT" if "{meta}" in statement else "SELECT|INSERT|UPDATE|DELETE|WITH"
    return not re.match(rf"\s*({harmless})\b", statement)


def _groups_with_messages(found: re.Match[str]) -> str:
    condition = "EXISTS (SELECT 1 FROM {messages} AS m WHERE m.group_id = g.group_id)"
    columns = "g.*" if found[1] else SEEDS_COLUMNS["transport", "groups"]
    return f"FROM (SELECT {columns} FROM {{groups}} AS g WHERE {condition}) AS {found[1] or 'groups'}"


class PostgresBackend(ServerBackend, HostBackend):
    """Bound to an Engine of the application on PostgreSQL."""


class Psycopg2Backend(PostgresBackend):
    """The same with psycopg2, which many applications use."""

    driver = "psycopg2"

    def __init__(self, directory: Path, url: URL | None = None) -> None:
        pytest.importorskip("psycopg2")  # the extra `test` installs it
        super().__init__(directory, url)


class OpenedServerBackend(ServerBackend):
    """Opened by the URL of a PostgreSQL database. Statements run on the driver's connection."""

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        repository = kind.open(self._url, **self._with_server_clock(arguments))
        self._closing.append(repository.close)
        return repository


class AsyncpgOpenedServerBackend(ServerBackend, AsyncBackend):
    """Async repositories, opened by the URL of a PostgreSQL database, with asyncpg."""

    driver = "asyncpg"

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        url = self._url.set(drivername=f"postgresql+{self.driver}")
        repository = self.loop.run(TWINS[kind].open(url, **self._with_server_clock(arguments)))
        self._closing.append(lambda: self.loop.run(repository.close()))
        return self.loop.sync(repository)


class PostgresSessionBackend(ServerBackend, SessionBackend):
    """Bound to a Session of the application on PostgreSQL."""

    @property
    def engine(self) -> Engine:
        """Return the engine of the application. The test can change the schema with it."""
        self._schema_changed = True
        return self._engine("host")


class AsyncpgSessionBackend(ServerBackend, AsyncSessionBackend):
    """Bound to an AsyncSession of the application on PostgreSQL, with asyncpg."""

    driver = "asyncpg"


class MySQLServerBackend(Backend):
    """All stores mounted in one database of MySQL or MariaDB. A listener on each engine replaces the server's clock."""

    naming = MOUNTED
    one_writer = False
    driver = "pymysql"

    def __init__(self, directory: Path) -> None:
        pytest.importorskip(mysql.COMPILED.get(self.driver, self.driver), reason="the extra test has only PyMySQL")
        super().__init__(directory)
        self._url = mysql.with_driver(mysql.database(self.kv_format), self.driver)
        self._schema_changed = False
        self._clock: ManualClock | None = None
        self._connection = mysql.connect(self._url)
        self._closing.insert(0, self._release)

    @property
    def url(self) -> URL:
        """Return the URL of the database. The test can change everything there, so no other test uses it later."""
        self._schema_changed = True
        return mysql.with_driver(self._url, "pymysql")

    @property
    def cleans_up(self) -> bool:
        settings = mysql.rows(mysql.server(), "SHOW VARIABLES LIKE 'innodb_snapshot_isolation'")
        return not (self.joins and ("innodb_snapshot_isolation", "ON") in settings)

    def _release(self) -> None:
        self._connection.close()
        if self._schema_changed:
            mysql.drop(self._url)
        else:
            mysql.reuse(mysql.with_driver(self._url, "pymysql"), self.kv_format)

    def make(self, store: str) -> None:
        """Do nothing: the database exists already."""

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        return super()._repository(store, kind, self._with_server_clock(arguments))

    def _with_server_clock(self, arguments: dict[str, Any]) -> dict[str, Any]:
        if isinstance(arguments.get("clock"), ManualClock):
            self._clock = arguments["clock"]
            return {name: value for name, value in arguments.items() if name != "clock"}
        return arguments

    def _set_clock(self, _connection: Any, _cursor: Any, statement: str, values: Any, *_: Any) -> tuple[str, Any]:
        if self._clock is not None:
            statement = statement.replace(MYSQL_NOW, f"({float(self._clock.now)!r}e0)")
            statement = statement.replace(MYSQL_MILLISECONDS, str(milliseconds(self._clock.now)))
            statement = mysql.at_time(statement, self._clock.now)
        return statement, values

    def _use_clock(self, engine: Engine) -> None:
        event.listen(engine, "before_cursor_execute", self._set_clock, retval=True)

    def sql(self, store: str, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """As `ServerBackend.sql`. This quotes the words that MySQL reserves, and returns group ids as text."""
        if statement.startswith("SELECT"):
            statement = re.sub(r"FROM \{groups\}(?: AS (\w+))?", _groups_with_messages, statement)
        for (of, table), columns in SEEDS_COLUMNS.items():
            if of == store:
                statement = statement.replace(f"SELECT * FROM {{{table}}}", f"SELECT {columns} FROM {{{table}}}")
        if _changes_schema(statement):
            self._schema_changed = True
        statement = re.sub(r"(?<![{'`])\b(key|groups)\b(?![}'`])", r"`\1`", statement)
        rendered = self.naming.of(store).render(statement).replace("%", "%%").replace("?", "%s")
        with self._connection.cursor() as cursor:
            cursor.execute(rendered, values)
            names = [column[0] for column in cursor.description or ()]
            return [tuple(map(_decode_group_id, names, row, strict=True)) for row in cursor.fetchall()]

    def by_hand(self, store: str, statement: str, *values: Any) -> None:
        self.sql(store, statement, *values)
        for repair in FORMATS[store].schemas["mysql"].backfill:
            self.sql(store, repair)

    def refuse(self, store: str, when: str, resolution: str = "ABORT") -> None:
        assert resolution == "ABORT"
        event, _, condition = when.replace("DELETE ON {groups}", "DELETE ON {messages}").partition(" WHEN ")
        body = f"IF {condition or 'true'} THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'refused here'; END IF"
        self.sql(store, f"CREATE TRIGGER refuse {event} FOR EACH ROW {body}")

    def _create_engine(self, store: str) -> Engine:
        engine = create_engine(self._url)
        self._use_clock(engine)
        return engine

    def _create_async_engine(self, store: str) -> AsyncEngine:
        engine = create_async_engine(self._url)
        self._use_clock(engine.sync_engine)
        return engine


def _decode_group_id(column: str, value: Any) -> Any:
    return value.decode() if column == "group_id" and isinstance(value, bytes) else value


class MySQLBackend(MySQLServerBackend, HostBackend):
    """Bound to an Engine of the application, with PyMySQL."""


class MariadbConnectorBackend(MySQLBackend):
    """The same with mariadbconnector."""

    driver = "mariadbconnector"


class OpenedMySQLBackend(MySQLServerBackend):
    """Opened by a URL, with mysqlclient if that is installed, and otherwise with PyMySQL."""

    driver = "mysqldb" if find_spec("MySQLdb") else "pymysql"

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        repository = kind.open(self._url, **self._with_server_clock(arguments))
        self._use_clock(repository._engine)
        self._closing.append(repository.close)
        return repository


class MySQLSessionBackend(MySQLServerBackend, SessionBackend):
    """Bound to a Session of the application under REPEATABLE READ, with PyMySQL."""


class AsyncMySQLBackend(MySQLServerBackend, AsyncHostBackend):
    """Bound to an AsyncEngine of the application, with aiomysql."""

    driver = "aiomysql"


class AsyncMySQLSessionBackend(MySQLServerBackend, AsyncSessionBackend):
    """Bound to an AsyncSession of the application, with asyncmy."""

    driver = "asyncmy"


class TursoBackend(Backend):
    """Native files opened with turso. Other processes also read them with turso."""

    def __init__(self, directory: Path) -> None:
        pytest.importorskip("turso")  # the extra `test` lacks it
        super().__init__(directory)

    def sql(self, store: str, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        return turso.rows(self.path(store), self.naming.of(store).render(statement), values)

    def make(self, store: str) -> None:
        super().make(store)
        # Mark the file as used with turso. Otherwise the first opening waits for processes that may use SQLite.
        Path(f"{self.path(store)}.lock").touch()

    def _repository(self, store: str, kind: Any, arguments: dict[str, Any]) -> Any:
        return super()._repository(store, kind, {"backend": "turso", **arguments})


class AsyncTursoBackend(TursoBackend, AsyncBackend):
    """Async repositories on native files opened with turso."""


BACKENDS: dict[str, type[Backend]] = {
    "opened": Backend,
    "host": HostBackend,
    "connection": ConnectionBackend,
    "session": SessionBackend,
    "async": AsyncBackend,
    "async host": AsyncHostBackend,
    "async session": AsyncSessionBackend,
    "turso": TursoBackend,
    "async turso": AsyncTursoBackend,
    "postgres": PostgresBackend,
    "postgres session": PostgresSessionBackend,
    "psycopg2": Psycopg2Backend,
    "asyncpg session": AsyncpgSessionBackend,
    "opened on a server": OpenedServerBackend,
    "asyncpg opened on a server": AsyncpgOpenedServerBackend,
    "mysql": MySQLBackend,
    "mariadbconnector": MariadbConnectorBackend,
    "mysql opened": OpenedMySQLBackend,
    "mysql session": MySQLSessionBackend,
    "aiomysql": AsyncMySQLBackend,
    "asyncmy mysql session": AsyncMySQLSessionBackend,
}
QUICK = ("opened", "postgres", "mysql")
"""The back ends of a plain `pytest`."""
IN_CI = (*QUICK, "async session", "asyncpg session", "mysql session")
"""The back ends among which `--slow` chooses. For the others, it has only the tests that use `every_backend`."""

CHOSEN = tuple(BACKENDS)
ON_FILES = tuple(kind for kind in CHOSEN if BACKENDS[kind].one_writer)
"""Back ends on SQLite files."""
OF_ANY_BYTES = tuple(kind for kind in ON_FILES if not issubclass(BACKENDS[kind], TursoBackend))
"""Back ends whose text can have invalid UTF-8. turso cannot read such text."""
ON_A_SERVER = tuple(kind for kind in CHOSEN if issubclass(BACKENDS[kind], ServerBackend))
"""Back ends on PostgreSQL."""
CHECKING = tuple(kind for kind in CHOSEN if kind in (*ON_FILES, "postgres", "mysql"))
"""Back ends for tests of checks in Python, which run before or after a statement. One server back end is enough."""
SETTLING = (*ON_FILES, *(kind for kind in CHOSEN if kind not in ON_FILES and not BACKENDS[kind].joins))
"""Back ends whose calls look at all expired leases. In a caller's transaction on a server, they look at 1,000."""

SHARED = tuple(kind for kind in CHOSEN if not BACKENDS[kind].joins)
"""Back ends whose repositories threads can share, because they are bound to an Engine."""


def parameters(kinds: Iterable[str], in_ci: Container[str] = CHOSEN) -> list[Any]:
    """Return back ends as parameters of a fixture or test. Those that are not `in_ci` are exhaustive."""
    return [pytest.param(kind, marks=list(_marks(kind, in_ci)), id=kind) for kind in kinds]


def _marks(kind: str, in_ci: Container[str]) -> Iterator[pytest.MarkDecorator]:
    if issubclass(BACKENDS[kind], ServerBackend):
        yield pytest.mark.postgresql
    if issubclass(BACKENDS[kind], MySQLServerBackend):
        yield pytest.mark.mysql
    if kind not in QUICK:
        yield pytest.mark.slow
    if kind not in in_ci:
        yield pytest.mark.exhaustive


every_backend = pytest.mark.parametrize("backend", parameters(CHOSEN), indirect=True)
"""Lets CI run a test with each driver and bind."""


@contextmanager
def backend_of(kind: str, directory: Path) -> Iterator[Backend]:
    """Create a backend, and close it at the end."""
    backend = BACKENDS[kind](directory)
    try:
        yield backend
    finally:
        backend.close()
