"""Keeps the end of a session's savepoint from committing on SQLite, while deferred writes still wait for the commit.

By default, Python's driver begins no transaction before a SAVEPOINT. So the savepoint is the transaction, and its end
would commit a new row without the call that `tasks.on` sends for it.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from qstore.backends.sqlite.host_transaction import is_in_transaction, will_autocommit
from qstore.backends.writes import WriteMark
from qstore.compat.sqlalchemy.sessions import known_connections

_BEGUN = "qstore_begun_for_savepoint"
"""A key of `Session.info`: the connections whose transaction has begun only for the open savepoint."""


def prepare_savepoint(session: Session) -> None:
    """Let a transaction begin before the outermost savepoint. The session sends it when it next uses a connection."""
    session.info[_BEGUN] = []
    for connection in known_connections(session):
        _watch(session, connection)
    if not event.contains(session, "after_begin", _after_begin):
        event.listen(session, "after_begin", _after_begin)


def end_savepoint(session: Session, *, is_released: bool) -> None:
    """End a transaction in which only the savepoint has read. Its snapshot could make a later write fail."""
    for connection, mark in session.info.pop(_BEGUN, ()):
        if is_released and not mark.has_later_writes([connection]):
            connection.exec_driver_sql("COMMIT")


def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if _BEGUN in session.info and not transaction.nested:
        _watch(session, connection)


def _watch(session: Session, connection: Connection) -> None:
    if connection.dialect.name == "sqlite" and not is_in_transaction(connection):
        event.listen(connection, "savepoint", partial(_begin, session.info), once=True)


def _begin(info: dict[Any, Any], connection: Connection, _name: object) -> None:
    if _BEGUN in info and not is_in_transaction(connection) and not will_autocommit(connection):
        connection.exec_driver_sql("BEGIN")
        info[_BEGUN].append((connection, WriteMark([connection])))
