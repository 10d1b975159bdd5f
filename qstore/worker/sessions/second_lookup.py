"""Finds the second session of a handler's current scope, so that a step can commit it. See `scoped` for the terms."""

from collections.abc import Callable

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from qstore.backends.backend import backend_of
from qstore.worker.sessions.base import sync_session
from qstore.worker.sessions.scoped import OWNER, Scopes
from qstore.worker.sessions.scoped_changes import has_changes, writes_by_connection


def second_session(main: Session) -> Session | None:
    """Return the session of the handler's current scope, unless it is the worker's session."""
    scopes: Scopes | None = main.info.get(OWNER)
    if scopes is None or not scopes.scoped.registry.has():
        return None
    session = sync_session(scopes.scoped())
    return None if session is main else session


def changed_second_session(main: Session) -> Session | None:
    """Return the second session if it has uncommitted changes."""
    second = second_session(main)
    if second is not None and has_changes(second):
        return second
    return None


def prepare_second_sessions(main: Session, prepare: Callable[[Connection], None]) -> None:
    """Call a function with the connections of the current and all later transactions of second sessions."""
    scopes = main.info.get(OWNER)
    if scopes is not None:
        scopes.prepare = prepare
    second = second_session(main)
    if second is not None:
        for connection in writes_by_connection(second):
            prepare(connection)


def second_session_with_snapshot(main: Session) -> Session | None:
    """Return the second session if it has no changes, but holds a snapshot or a lock on a SQLite file."""
    second = second_session(main)
    if second is None:
        return None
    has_snapshot = any(_has_snapshot(connection) for connection in writes_by_connection(second))
    if has_snapshot and not has_changes(second):
        return second
    return None


def _has_snapshot(connection: Connection) -> bool:
    """Whether a connection reads from a snapshot. On SQLite, each open transaction does."""
    backend = backend_of(connection)
    if backend.has_write_lock:
        return backend.is_in_transaction(connection)
    return backend.has_snapshot(connection)
