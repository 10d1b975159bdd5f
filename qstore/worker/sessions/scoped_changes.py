"""Tracks the uncommitted changes of the sessions that a handler gets from a scoped session.

The module `scoped` decides what happens if they are lost, and explains the terms *main session* and *second session*.
"""

import sys
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from qstore.backends.tracking import Baseline, TransactionWrites
from qstore.compat.sqlalchemy.events import listeners_of
from qstore.worker.sessions.base import has_unwritten_changes, sync_session

CHANGES = "qstore_changes"
"""A key of `Session.info`: a list with the `_Changes` of each connection."""

ADDED = "qstore_added"
"""A key of `Session.info`: a list of the objects that were added in an `except` block, as pairs of error and object."""


def track_changes(session: Any) -> None:
    """Record the changes of the session's future transactions in `info[CHANGES]`."""
    session.info.setdefault(CHANGES, [])
    if _after_begin not in listeners_of(sync_session(session)).after_begin:
        event.listen(sync_session(session), "after_begin", _after_begin)


def untrack_changes(session: Any) -> None:
    """Stop recording the changes of a session, if `track_changes` has seen it."""
    session.info.pop(CHANGES, None)


def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    """Track the changes on a session's new connection."""
    if transaction.nested or CHANGES not in session.info:
        return
    still_open = [changes for changes in session.info[CHANGES] if changes.is_open]
    session.info[CHANGES] = [*still_open, _Changes(connection)]


def has_changes(session: Any) -> bool:
    """Whether a session has uncommitted changes, flushed or not. False unless `track_changes` has seen it."""
    if CHANGES not in session.info:
        return False
    return has_unwritten_changes(sync_session(session)) or any(changes.exist() for changes in session.info[CHANGES])


def writes_by_connection(second: Session) -> dict[Connection, TransactionWrites]:
    """Return the connections of a second session's current transaction, each with what it has written."""
    return {changes.connection: changes.writes for changes in second.info.get(CHANGES, ()) if changes.is_open}


def loses_changes(session: Any, error: BaseException | None, error_at_creation: BaseException | None) -> bool:
    """Whether removing a session drops changes that the handler has meant to commit.

    An error excuses the changes that were made before it was raised, but not those of its `except` block.

    `error` is being handled now. `error_at_creation` was being handled when the session was created.
    """
    added_in_except = [row for handled, row in session.info.get(ADDED, ()) if handled is error]
    if any(row in session for row in added_in_except):
        return True
    is_error_newer = error is not None and error is not error_at_creation
    return not is_error_newer and has_changes(session)


def track_added_in_except(session: Session) -> None:
    """Note the uncommitted objects that an `except` block has added, each with the error of that block."""
    if _forget_added not in listeners_of(session).after_transaction_end:
        event.listen(session, "transient_to_pending", _note_added)
        event.listen(session, "after_transaction_end", _forget_added)


def _note_added(session: Session, row: object) -> None:
    """Remember an object that is added to the session in an `except` block, with the error of that block."""
    error = sys.exception()
    if error is not None:
        session.info.setdefault(ADDED, []).append((error, row))


def _forget_added(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        session.info.pop(ADDED, None)


class _Changes:
    """The transaction of a session on one connection."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.writes = TransactionWrites(connection)
        self._transaction = connection.get_transaction()
        self._start = Baseline([connection])

    @property
    def is_open(self) -> bool:
        return self._transaction is not None and self._transaction.is_active

    def exist(self) -> bool:
        """Whether the transaction is open, and has changed rows."""
        return self.is_open and self._start.has_later_changes([self.connection])
