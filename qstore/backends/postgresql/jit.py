"""Turns PostgreSQL's JIT compiler off, for single queries or for the engine of a view.

The server compiles each query whose estimated cost is high. For a query with many expressions, such as a search of
calls, that takes far longer than running it.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

from sqlalchemy import Connection, CursorResult, Engine, event
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.error_kinds import sqlstate
from qstore.backends.postgresql.engine import commits_each_statement, uses_autocommit

_TURN_OFF = "SELECT current_setting('jit'), set_config('jit', 'off', true)"
_TURN_ON = "SELECT set_config('jit', 'on', true)"


def turn_off(engine: Engine) -> None:
    """Let the server compile no query of an engine that qstore has created."""
    if engine.get_execution_options().get("qstore_pooled"):
        event.listen(engine, "begin", _turn_off_in_transaction)
    else:
        event.listen(engine, "connect", _turn_off_in_session)


def _turn_off_in_transaction(connection: Connection) -> None:
    _run(connection, "SET LOCAL jit = off")


def _turn_off_in_session(connection: Any, _record: object) -> None:
    connection.execute("SET jit = off")
    connection.commit()


def without_jit(connection: Connection) -> AbstractContextManager[None]:
    """Return a block whose queries the server does not compile. In autocommit mode, the block is one transaction.

    The setting is local to a transaction, so it reaches no other client of PgBouncer.
    """
    if connection.dialect.driver == "pg8000" and uses_autocommit(connection):
        return nullcontext()  # the driver does not tell whether the application has run BEGIN
    if commits_each_statement(connection):
        return _in_own_transaction(connection)
    return _in_open_transaction(connection)


@contextmanager
def _in_own_transaction(connection: Connection) -> Iterator[None]:
    try:
        _run(connection, "BEGIN")
        _run(connection, _TURN_OFF)
        yield
    finally:
        if not connection.invalidated:
            _run(connection, "COMMIT")  # after an error of the server, this rolls back


@contextmanager
def _in_open_transaction(connection: Connection) -> Iterator[None]:
    if _run(connection, _TURN_OFF).scalar() == "off":
        yield
        return
    try:
        yield
    except Exception as error:
        # After an error of the server, the rollback restores the setting. After others, the transaction can go on.
        if sqlstate(error) is None and not connection.invalidated:
            with suppress(DBAPIError):
                _run(connection, _TURN_ON)
        raise
    _run(connection, _TURN_ON)


def _run(connection: Connection, statement: str) -> CursorResult[Any]:
    """Run a statement at once, also if the connection streams its results through cursors of the server."""
    return connection.exec_driver_sql(statement, execution_options={"stream_results": False, "yield_per": 0})
