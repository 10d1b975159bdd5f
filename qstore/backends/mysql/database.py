"""Runs the operations of a store on an engine for MySQL or MariaDB. Each write is a READ COMMITTED transaction."""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, override

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.database import EngineDatabase, Undo
from qstore.backends.database.engine_watcher import EngineWatcher
from qstore.backends.database.error_kinds import ERRORS, is_server_conflict
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.database.retries import RETRY_DELAYS, sleep
from qstore.backends.database.side_pools import SidePool
from qstore.backends.database.silence import end_silent_pings
from qstore.backends.database.transaction import Cleanup, Row, StoreContext, Transaction
from qstore.backends.mysql.engine import (
    commits_by_itself,
    connected,
    has_own_settings,
    new_mounted_pool,
    note_answer,
    seems_alive,
)
from qstore.backends.mysql.lost_connections import RunningConnections
from qstore.backends.mysql.settings import own_settings, uses_autocommit
from qstore.backends.mysql.transaction import MySQLTransaction
from qstore.compat.sqlalchemy.isolation_levels import guard_level_changes
from qstore.compat.sqlalchemy.pools import replace_connections, skip_rollback
from qstore.errors import QstoreError


class PollingWatcher(EngineWatcher):
    """Polls with one statement for all queues of an engine, because the server has no notifications."""

    slow_poll = 0.05
    linger = 1.0
    has_cooldowns = True

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self.running = RunningConnections()

    @override
    def end_silent_read(self, sent_before: float) -> None:
        self.running.end_silent(sent_before)

    # The connection is in AUTOCOMMIT, and the drivers would still send the COMMIT of a transaction.

    @override
    def read[R](self, context: StoreContext, operation: Callable[..., R], *args: Any) -> R:
        connection = self._connection
        return self.running.track(
            connection, lambda: operation(MySQLTransaction(connection, context, is_own=True), *args)
        )

    @override
    def select(self, sql: str) -> Row:
        return self.running.track(self._connection, self._connection.exec_driver_sql, sql).one()


@dataclass(slots=True)
class _Try[R]:
    """How far one try of an operation has come. After an error, this decides whether it can be repeated."""

    result: R
    cleanup: Cleanup | None = None
    commits_by_itself: bool = False
    may_be_committed: bool = False
    is_done: bool = False

    def run(self, operation: Callable[[Transaction], R], tx: Transaction) -> None:
        self.result = operation(tx)
        self.cleanup = tx.cleanup


class MySQLEngineDatabase(EngineDatabase):
    """Runs the statements on the connections that `on_mounted_pool` chooses."""

    dialect = "mysql"

    def __init__(self, engine: Engine, context: StoreContext) -> None:
        super().__init__(engine, context.quoted_for(engine.name))
        self._running = RunningConnections()
        if "isolation_level" in engine.get_execution_options():
            guard_level_changes(engine.dialect)

    @property
    @override
    def watcher(self) -> PollingWatcher:
        return PollingWatcher.of(self._engine)

    @override
    def read[*Ts, R](self, operation: Callable[[Transaction, *Ts], R], *args: *Ts) -> R:
        return self._run(operation, args, None, self._try_read)

    @override
    def write[*Ts, R](self, operation: Callable[[Transaction, *Ts], R], *args: *Ts, undo: Undo[R] | None = None) -> R:
        result = self._run(operation, args, undo, self._try_write)
        self._wake_waiting_calls()
        return result

    @override
    def insert_row[*Ts, R](self, operation: Callable[[Transaction, *Ts], R], *args: *Ts) -> R:
        result = self.write_statement(operation, *args)
        self._wake_waiting_calls()
        return result

    insert_or_write = insert_row

    @override
    def write_statement[*Ts, R](self, operation: Callable[[Transaction, *Ts], R], *args: *Ts) -> R:
        return self._run(operation, args, None, self._try_statement)

    def _wake_waiting_calls(self) -> None:
        """The calls that wait in this process need not wait for the next poll."""
        watcher = self.watcher
        if watcher.has_calls:
            watcher.wake()

    @override
    def end_silent_calls(self, seconds: float) -> int:
        limit = time.monotonic() - seconds
        ended = end_silent_pings(self._engine.dialect, limit)
        ended += self._running.end_silent(limit)
        ended += self.watcher.running.end_silent(limit)
        return ended

    @override
    def _new_mounted_pool(self, engine: Engine) -> SidePool:
        return new_mounted_pool(engine)

    @override
    def _connect_to(self, engine: Engine) -> Connection:
        return connected(engine)

    @override
    def _replace_connections(self) -> None:
        replace_connections(on_mounted_pool(self._engine, new_mounted_pool))
        replace_connections(self._engine)

    def _run[R](
        self, operation: Callable[..., R], args: tuple[Any, ...], undo: Undo[R] | None, run_once: Callable[..., None]
    ) -> R:
        """Run an operation, and repeat it after a conflict or on a connection that the server had closed."""
        attempt: _Try[Any] = _Try(None)
        try:
            for delay in (*RETRY_DELAYS, None):
                attempt = _Try(None)
                try:
                    self._try(run_once, attempt, operation, args)
                    break
                except ERRORS as error:
                    if attempt.is_done:  # the connection was lost afterwards
                        break
                    if delay is None or not _is_repeatable(error, attempt):
                        self.raise_translated(error)
                sleep(self._engine.dialect, random.uniform(0, delay))  # noqa: S311  avoids a second conflict
            if attempt.cleanup is not None:
                cleanup, values = attempt.cleanup
                with suppress(QstoreError, *ERRORS):  # on a replica, `write` would take its error for a failover
                    self._try(self._try_write, _Try(None), cleanup, values)
        except BaseException:
            if attempt.is_done:  # a signal handler has raised an exception
                self.undo_interrupted(undo, attempt.result)
            raise
        finally:
            if self._disposed:
                self._close_idle()
        result: R = attempt.result
        return result

    def _try(
        self, run_once: Callable[..., None], attempt: _Try[Any], operation: Callable[..., Any], args: tuple[Any, ...]
    ) -> None:
        with self._turn(), self._connect() as connection:
            pooled = connection.connection
            attempt.commits_by_itself = commits_by_itself(connection)
            self._running.track(connection, run_once, connection, attempt, lambda tx: operation(tx, *args))
            if attempt.commits_by_itself and pooled.is_valid:
                note_answer(pooled.info)
                skip_rollback(pooled)

    def _try_read[R](self, connection: Connection, attempt: _Try[R], operation: Callable[[Transaction], R]) -> None:
        attempt.run(operation, MySQLTransaction(connection, self.context, is_own=True))
        attempt.is_done = True

    def _try_write[R](self, connection: Connection, attempt: _Try[R], operation: Callable[[Transaction], R]) -> None:
        with _writing(connection):
            attempt.run(operation, MySQLTransaction(connection, self.context, is_own=True))
            attempt.may_be_committed = True
            _end(connection, "COMMIT")
            attempt.is_done = True

    def _try_statement[R](
        self, connection: Connection, attempt: _Try[R], operation: Callable[[Transaction], R]
    ) -> None:
        # A transaction can be repeated if the connection turns out to be closed.
        if not (attempt.commits_by_itself and seems_alive(connection.connection)):
            self._try_write(connection, attempt, operation)
            return
        attempt.may_be_committed = True
        attempt.run(operation, _Autocommit(connection, self.context, attempt))
        attempt.is_done = True


class _Autocommit(MySQLTransaction):
    """Each statement commits by itself, except in `atomic`.

    An operation may only enter `atomic` if it has changed nothing, because it is repeated if the block is rolled back.
    """

    __slots__ = ("_attempt",)

    commits_each = True

    def __init__(self, connection: Connection, context: StoreContext, attempt: _Try[Any]) -> None:
        super().__init__(connection, context, is_own=True)
        self._attempt = attempt

    @override
    @contextmanager
    def atomic(self) -> Iterator[None]:
        self._attempt.may_be_committed = False
        with _writing(self._connection):
            yield
            self._attempt.may_be_committed = True
            _end(self._connection, "COMMIT")


def _is_repeatable(error: Exception, attempt: _Try[Any]) -> bool:
    """Whether nothing was changed, and the same call can succeed."""
    is_disconnected = isinstance(error, DBAPIError) and error.connection_invalidated
    return is_server_conflict(error) or (is_disconnected and not attempt.may_be_committed)


@contextmanager
def _writing(connection: Connection) -> Iterator[None]:
    """Begin a READ COMMITTED transaction, which locks no gaps and has no snapshot. Roll it back after an error."""
    with own_settings(connection, is_prepared=has_own_settings(connection.engine)):
        if uses_autocommit(connection):
            connection.exec_driver_sql("START TRANSACTION")
        try:
            yield
        except Exception:
            if not connection.invalidated:
                _end(connection, "ROLLBACK")
            raise
        except BaseException:  # a signal handler has interrupted a statement, which may still be running
            connection.invalidate()
            raise


def _end(connection: Connection, statement: str) -> None:
    """Commit or roll back. With AUTOCOMMIT, this runs SQL, because SQLAlchemy can skip the rollback."""
    if uses_autocommit(connection):
        connection.exec_driver_sql(statement)
    elif statement == "COMMIT":
        connection.commit()
    else:
        connection.rollback()
