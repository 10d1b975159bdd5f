"""Engines whose statements fail according to a `Plan`, with sqlite3, psycopg and PyMySQL.

Each error is the driver's own. A server raises it on the same connection, and SQLite on a scratch file. The error of a
checkout comes from a second pool that really cannot connect.
"""

import socket
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from secrets import token_hex
from typing import Any
from weakref import WeakKeyDictionary

import psycopg
import pymysql
from psycopg.pq import TransactionStatus
from sqlalchemy import URL, AsyncAdaptedQueuePool, Engine, NullPool, Pool, QueuePool, create_engine, event
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from tests.outages.statements import CHECKOUT, COMMIT, Kind, Plan, Statement
from tests.support import mysql, postgres

SQLSTATES = {
    Kind.LOCK_TIMEOUT: "55P03",
    Kind.READ_ONLY: "25006",
    Kind.FULL_DISK: "53100",
    Kind.OUT_OF_MEMORY: "53200",
    Kind.CANCELLED: "57014",
    Kind.DEADLOCK: "40P01",
}
MYSQL_NUMBERS = {
    Kind.LOCK_TIMEOUT: 1205,
    Kind.READ_ONLY: 1290,
    Kind.FULL_DISK: 1114,
    Kind.OUT_OF_MEMORY: 1041,
    Kind.CANCELLED: 1317,
    Kind.DEADLOCK: 1213,
}


class Faults:
    """Creates the engines, and shows their statements to the current plan."""

    def __init__(self, url: URL, directory: Path) -> None:
        self._url = url
        self._scratch = directory / "scratch.sqlite"
        self._writes = WeakKeyDictionary[Any, tuple[str, ...]]()
        """The writes of the open transaction, by the driver's connection."""
        self._broken_pool: Pool | None = None
        self._is_async = False
        self.database = url.get_backend_name()
        self._plan = Plan(self.database)

    def engine(self, url: URL) -> Engine:
        options = {"isolation_level": "READ COMMITTED"} if self.database == "mysql" else {}
        engine = create_engine(url, poolclass=self._failing(QueuePool), **options)
        if self.database == "sqlite":
            event.listen(engine, "do_connect", _sqlite_connector(self, self._scratch))
        elif self.database == "mysql":
            event.listen(engine, "do_connect", _mysql_connector(self))
        else:
            event.listen(engine, "do_connect", _postgresql_connector(self))
        return engine

    def async_engine(self, url: URL) -> AsyncEngine:
        """Only for PostgreSQL."""
        engine = create_async_engine(url, poolclass=self._failing(AsyncAdaptedQueuePool))
        event.listen(engine.sync_engine, "do_connect", _async_postgresql_connector(self))
        self._is_async = True
        return engine

    @contextmanager
    def following(self, plan: Plan) -> Iterator[None]:
        """Let the statements in a block fail as a plan says."""
        with ExitStack() as stack:
            if plan.outage is not None:
                self._broken_pool = self._open_broken_pool(plan.outage.kind, stack)
            self._plan = plan
            try:
                yield
            finally:
                self._plan = Plan(self.database)

    def outage_at(self, sql: str, connection: object) -> Kind | None:
        """Return the kind of outage if a statement that a driver is about to run has to fail."""
        statement = Statement(" ".join(sql.split()), self._writes.get(connection, ()))
        kind = self._plan.outage_at(statement)
        if statement.sql == COMMIT:
            self.note_transaction_ended(connection)
        elif statement.writes and kind is None:
            self._writes[connection] = (*statement.earlier_writes, statement.sql)
        return kind

    def note_transaction_ended(self, connection: object) -> None:
        self._writes.pop(connection, None)

    def _failing(self, pool_class: Any) -> type[Pool]:
        """Return a subclass, because qstore's own pools are copies of the application's pool."""

        def connect(pool):
            if self._plan.outage_at(Statement(CHECKOUT)):
                assert self._broken_pool is not None
                self._broken_pool.connect()
            return pool_class.connect(pool)

        return type("FailingPool", (pool_class,), {"connect": connect})

    def _open_broken_pool(self, kind: Kind, stack: ExitStack) -> Pool | None:
        """Return a pool whose checkouts fail with this kind of outage. None if the kind hits no checkouts."""
        match kind:
            case Kind.POOL_TIMEOUT:
                return stack.enter_context(_exhausted_pool())
            case Kind.REFUSED:
                url = stack.enter_context(_refusing_port(self._url))
            case Kind.TOO_MANY_CONNECTIONS if self.database == "mysql":
                url = stack.enter_context(_mysql_user_at_limit(self._url))
            case Kind.TOO_MANY_CONNECTIONS:
                url = stack.enter_context(_postgresql_role_at_limit(self._url))
            case _:
                return None
        create = create_async_engine if self._is_async else create_engine
        return create(url, poolclass=NullPool).pool


# Checkouts


@contextmanager
def _exhausted_pool() -> Iterator[Pool]:
    def connect() -> Any:
        return sqlite3.connect(":memory:")

    pool = QueuePool(connect, pool_size=1, max_overflow=0, timeout=0.001)
    with closing(pool.connect()):
        yield pool
    pool.dispose()


@contextmanager
def _refusing_port(url: URL) -> Iterator[URL]:
    """Reserve a port without listening on it."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        host, port = reserved.getsockname()
        yield url.difference_update_query(["host"]).set(host=host, port=port)


@contextmanager
def _postgresql_role_at_limit(url: URL) -> Iterator[URL]:
    role = f"crowded_{token_hex(8)}"
    with postgres.connect(url) as connection:
        connection.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'test' CONNECTION LIMIT 0".encode())
        try:
            yield url.set(username=role, password="test")
        finally:
            connection.execute(f"DROP ROLE {role}".encode())


@contextmanager
def _mysql_user_at_limit(url: URL) -> Iterator[URL]:
    user = f"crowded_{token_hex(8)}"
    mysql.rows(url, f"CREATE USER {user} WITH MAX_USER_CONNECTIONS 1")  # 0 means no limit
    try:
        mysql.rows(url, f"GRANT SELECT ON {url.database}.* TO {user}")
        crowded = url.set(username=user, password="")
        with mysql.connect(crowded):
            yield crowded
    finally:
        mysql.rows(url, f"DROP USER {user}")


# Statements. Each connector is a listener for SQLAlchemy's event `do_connect`.


def _fail_in_sqlite(kind: Kind, scratch: Path) -> None:
    with closing(sqlite3.connect(scratch, timeout=0)) as failing, closing(sqlite3.connect(scratch)) as other:
        failing.execute("CREATE TABLE IF NOT EXISTS blobs (content)")
        if kind is Kind.LOCK_TIMEOUT:
            other.execute("BEGIN IMMEDIATE")
        elif kind is Kind.READ_ONLY:
            failing.execute("PRAGMA query_only = 1")
        else:
            failing.execute("PRAGMA max_page_count = 2")
        failing.execute("INSERT INTO blobs VALUES (zeroblob(100000))")


def _sqlite_connector(faults: Faults, scratch: Path) -> Callable[..., None]:
    def fail_if_planned(sql, connection):
        if not connection.in_transaction:
            faults.note_transaction_ended(connection)
        kind = faults.outage_at(sql, connection)
        if kind is Kind.FULL_DISK:
            connection.rollback()  # as SQLite does
        if kind is not None:
            _fail_in_sqlite(kind, scratch)

    class Cursor(sqlite3.Cursor):
        def execute(self, sql, *values):
            fail_if_planned(sql, self.connection)
            return super().execute(sql, *values)

        def executemany(self, sql, *values):
            fail_if_planned(sql, self.connection)
            return super().executemany(sql, *values)

    class Connection(sqlite3.Connection):
        def cursor(self, factory=Cursor):
            return super().cursor(factory)

        def commit(self):
            if self.in_transaction:
                fail_if_planned(COMMIT, self)
            super().commit()

    return lambda _dialect, _record, _arguments, options: options.update(factory=Connection)


def _failing_in_postgresql(faults: Faults, sql: object, connection: psycopg.BaseConnection) -> bytes | None:
    """Return the statement that raises the planned error in place of this statement, if there is one."""
    if connection.info.transaction_status is TransactionStatus.IDLE:
        faults.note_transaction_ended(connection)
    end_session = b"SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)"  # the signal ends the sleep
    match kind := faults.outage_at(str(sql), connection):
        case None:
            return None
        case Kind.LOST_CONNECTION:
            return end_session
        case Kind.UNANSWERED_COMMIT:
            return b"COMMIT; " + end_session
        case _:
            return f"DO $$ BEGIN RAISE '{kind}' USING ERRCODE = '{SQLSTATES[kind]}'; END $$".encode()


def _failing_commit_in_postgresql(faults: Faults, connection: psycopg.BaseConnection) -> bytes | None:
    has_transaction = connection.info.transaction_status is TransactionStatus.INTRANS
    return _failing_in_postgresql(faults, COMMIT, connection) if has_transaction else None


def _postgresql_connector(faults: Faults) -> Callable[..., object]:
    class Cursor(psycopg.Cursor):
        def execute(self, query, *values, **options):
            if failing := _failing_in_postgresql(faults, query, self.connection):
                super().execute(failing)
            return super().execute(query, *values, **options)

        def executemany(self, query, *values, **options):
            if failing := _failing_in_postgresql(faults, query, self.connection):
                super().execute(failing)
            return super().executemany(query, *values, **options)

    class Connection(psycopg.Connection):
        def commit(self):
            if failing := _failing_commit_in_postgresql(faults, self):
                psycopg.Cursor(self).execute(failing)
            super().commit()

    def connect(_dialect, _record, arguments, options):
        return Connection.connect(*arguments, **options, cursor_factory=Cursor)

    return connect


def _async_postgresql_connector(faults: Faults) -> Callable[..., None]:
    class Cursor(psycopg.AsyncCursor):
        async def execute(self, query, *values, **options):
            if failing := _failing_in_postgresql(faults, query, self.connection):
                await super().execute(failing)
            return await super().execute(query, *values, **options)

        async def executemany(self, query, *values, **options):
            if failing := _failing_in_postgresql(faults, query, self.connection):
                await super().execute(failing)
            return await super().executemany(query, *values, **options)

    class Connection(psycopg.AsyncConnection):
        async def commit(self):
            if failing := _failing_commit_in_postgresql(faults, self):
                await psycopg.AsyncCursor(self).execute(failing)
            await super().commit()

    def connect(_dialect, _record, _arguments, options):
        options.update(async_creator_fn=Connection.connect, cursor_factory=Cursor)

    return connect


def _mysql_connector(faults: Faults) -> Callable[..., object]:
    class Connection(pymysql.Connection):
        def query(self, sql, unbuffered=False):
            text = sql if isinstance(sql, str) else bytes(sql).decode(errors="replace")
            if kind := faults.outage_at(text, self):
                self.fail(kind)
            return super().query(sql, unbuffered)

        def commit(self):
            self.query(COMMIT)

        def rollback(self):
            faults.note_transaction_ended(self)
            super().rollback()

        def fail(self, kind):
            if kind is Kind.UNANSWERED_COMMIT:
                super().commit()
            if kind in (Kind.LOST_CONNECTION, Kind.UNANSWERED_COMMIT):
                mysql.rows(mysql.server(), f"KILL {self.thread_id()}")
                super().query("DO SLEEP(60)")  # if this starts before the session has ended, it ends with the session
                super().query("DO 1")
            if kind is Kind.DEADLOCK:
                self.rollback()  # as the server does
            super().query(f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {MYSQL_NUMBERS[kind]}, MESSAGE_TEXT = '{kind}'")

    return lambda _dialect, _record, arguments, options: Connection(*arguments, **options)
