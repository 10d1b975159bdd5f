"""The private names of sessions and their transactions."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction


def savepoint_names(connection: Connection) -> list[str]:
    """Return the names of the open savepoints, the outermost first. Only private attributes have them."""
    names: list[str] = []
    nested: Any = connection.get_nested_transaction()
    while nested is not None:
        names.insert(0, nested._savepoint)
        nested = nested._previous_nested
    return names


def may_be_flushing(session: Session) -> bool:
    """Whether a listener of a flush can be running. No public attribute tells."""
    return bool(session._flushing)


def before_async_close(session: Session, function: Callable[[Session], None]) -> None:
    """If an `AsyncSession` wraps a session, replace its `close`, so that it first calls a function with the session.

    The original and its events run in a greenlet, which cannot see the exception that the caller is handling.
    """
    module = sys.modules.get("sqlalchemy.ext.asyncio")  # importing it needs the extra `async`
    if module is not None and (outer := module.async_session(session)) is not None:
        vars(outer).setdefault("close", partial(_close_async, outer, function))


def _close_async(outer: Any, function: Callable[[Session], None]) -> Any:
    function(outer.sync_session)
    return type(outer).close(outer)


@contextmanager
def outside_of_with_block(session: Session) -> Iterator[None]:
    """Let a session begin a savepoint inside a `with` block whose own savepoint has ended.

    SQLAlchemy refuses that until the block is left, and has no event for its end.
    """
    attributes = vars(session)
    block = attributes.pop("_trans_context_manager", None)
    try:
        yield
    finally:
        attributes["_trans_context_manager"] = block


def uses_connection(transaction: SessionTransaction, connection: Connection) -> bool:
    """Whether the transaction of a session uses a connection. A connection has no public way to its session."""
    return connection in transaction._connections


class PreparingBind:
    """Stands for an engine in `Session.connection`, to prepare the connection before it gets its execution options.

    It is undocumented that the session only calls `connect`. The public way is to pass a connection, but the session
    would not close that when its transaction ends.
    """

    def __init__(self, engine: Engine, prepare: Callable[[Connection], None]) -> None:
        self._engine = engine
        self._prepare = prepare

    def __eq__(self, other: object) -> bool:
        """Equal the engine, so that the session finds a connection that it already has."""
        return self._engine == other

    def __hash__(self) -> int:
        return hash(self._engine)

    def connect(self) -> Connection:
        """Return a new, prepared connection. An error of the driver is raised as that of a statement would be."""
        connection = self._engine.connect()
        try:
            try:
                self._prepare(connection)
            except connection.dialect.loaded_dbapi.Error as error:  # after a disconnect, this renews the whole pool
                connection._handle_dbapi_exception(error, None, None, None, None)
        except BaseException:
            connection.close()
            raise
        return connection


def known_connections(session: Session) -> set[Connection]:
    """Return the connections of a session's current transaction.

    The public `Session.connection` can open a connection, and fails while another asyncio task opens one.
    """
    transaction = session.get_transaction()
    binds = () if transaction is None else transaction._connections
    return {bind for bind in binds if isinstance(bind, Connection)}
